"""Run one Job on each node, a bounded number at a time, and collect what they print."""

from __future__ import annotations

import json
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field

from meshnet.core.model.errors import MeshnetError, PermissionMissing, ToolError
from meshnet.core.model.text import printable
from meshnet.kube import wire
from meshnet.kube.objects import Object, mapping_at, objects_at, text_at, value_at
from meshnet.kube.plugin.job import RUN_LABEL, JobSettings, build_job
from meshnet.kube.plugin.kubectl import MAX_MESSAGE_LENGTH, Kubectl

POLL_SECONDS = 0.4
EVENT_SECONDS = 1.5
REFUSAL_SECONDS = 8
MAX_LOG_READERS = 4
MAX_POLL_FAILURES = 3
IMAGE_ERRORS = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName", "ImageInspectError")
START_ERRORS = ("CreateContainerConfigError", "CreateContainerError", "RunContainerError")
IMAGE_REMEDY = "pass meshnet's image with --image, and a secret for its registry with --image-pull-secret"
VERSION_REMEDY = "check that --image is meshnet's image, in the same version as this plugin"
NODE_REMEDY = "check the node with kubectl describe, or allow more time with --timeout"
ADMISSION_HINT = "the scan needs the Pod Security level privileged: choose such a namespace with --job-namespace"
RBAC_HINT = "ask for create and delete on jobs, list on pods and get on pods/log there, or use --job-namespace"


@dataclass(frozen=True, slots=True)
class NodeResult:
    """The result of scanning one node. ``problem`` says why subjects are missing from ``entries``."""

    node: str
    entries: Mapping[str, wire.Entry] = field(default_factory=dict)
    problem: str = ""
    remedy: str = ""


@dataclass(slots=True)
class _Job:
    name: str
    started: float
    has_pod: bool = False
    reading: Future[NodeResult] | None = None


def read_nodes(kubectl: Kubectl) -> dict[str, Object]:
    """Return each node's ``addresses`` and ``pod_cidrs``, whether it ``is_tainted``, and any ``problem`` for a Job."""
    nodes = {}
    for node in kubectl.list("nodes"):
        conditions = {entry.get("type"): entry.get("status") for entry in objects_at(node, "status", "conditions")}
        addresses = objects_at(node, "status", "addresses")
        is_linux = text_at(node, "metadata", "labels", "kubernetes.io/os") in ("", "linux")
        # A node without a pod network is not ready either, but its kubelet still runs the Job.
        problem = "the node's kubelet doesn't answer" if conditions.get("Ready") == "Unknown" else ""
        nodes[text_at(node, "metadata", "name")] = {
            "addresses": [text_at(entry, "address") for entry in addresses if entry.get("type") == "InternalIP"],
            "pod_cidrs": value_at(node, "spec", "podCIDRs") or [],
            "is_tainted": bool(value_at(node, "spec", "taints")),
            "problem": problem if is_linux else "the node doesn't run Linux",
        }
    return nodes


class NodeScan:
    """Runs a Job on each node and collects the results.

    ``subjects`` lists what to examine on each node. ``warn`` gets messages for the user.
    """

    def __init__(
        self,
        kubectl: Kubectl,
        settings: JobSettings,
        subjects: Mapping[str, Sequence[str]],
        warn: Callable[[str], None],
    ) -> None:
        self._kubectl = kubectl
        self._settings = settings
        self._subjects = subjects
        self._warn = warn
        self._namespace = f"--namespace={settings.namespace}"
        self._waiting = deque(enumerate(subjects, 1))
        self._jobs: dict[str, _Job] = {}  # by node
        self._finished_names: list[str] = []
        self._has_results = False
        self._image_failures = self._poll_failures = 0
        self._policy_warning = ""
        self._events_read_at = 0.0

    def objects(self) -> list[Object]:
        return [build_job(self._settings, number, node, self._subjects[node]) for number, node in self._waiting]

    def results(self) -> Generator[NodeResult, None, None]:
        """Yield one result for each node. Close the generator to delete the remaining Jobs.

        Raises MeshnetError if the cluster refuses before there is any result.
        """
        readers = ThreadPoolExecutor(MAX_LOG_READERS)
        try:
            while self._waiting or self._jobs:
                self._create_jobs()
                self._poll(readers)
                yield from self._collect()
                self._delete_finished()
        except MeshnetError as error:
            if not self._has_results and not self._image_failures:
                raise
            for node in (*self._jobs, *(node for _, node in self._waiting)):
                yield NodeResult(node, problem=error.message, remedy=error.hint)
        finally:
            readers.shutdown(wait=False, cancel_futures=True)
            self._finished_names += [job.name for job in self._jobs.values()]
            self._delete_finished()

    def _create_jobs(self) -> None:
        if self._image_failures >= max(3, self._settings.parallel // 2) and not self._has_results and not self._jobs:
            raise ToolError("not tried, because no other node could get the image", IMAGE_REMEDY)
        if self._image_failures and not self._has_results and self._jobs:
            return  # see first whether any node has the image
        count = min(len(self._waiting), self._settings.parallel - len(self._jobs))
        batch = [self._waiting.popleft() for _ in range(count)]
        if not batch:
            return
        jobs = {node: _Job(self._settings.job_name(number), time.monotonic()) for number, node in batch}
        self._jobs |= jobs
        items = [build_job(self._settings, number, node, self._subjects[node]) for number, node in batch]
        manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        try:  # validation would refuse appArmorProfile before Kubernetes 1.30
            output = self._kubectl.run("create", self._namespace, "--validate=false", "--filename=-", stdin=manifest)
        except PermissionMissing as error:
            message = error.message.removeprefix('error when creating "STDIN": ')
            if "cannot create resource" in message:
                self._jobs = self._jobs if self._has_results else {}  # none exists, so there is none to delete
                raise PermissionMissing(f"RBAC refuses the scan: {message}", RBAC_HINT) from None
            raise PermissionMissing(f"the cluster refuses the scan: {message}", ADMISSION_HINT) from None
        self._policy_warning = next((line for line in output.warnings.splitlines() if "PodSecurity" in line), "")

    def _poll(self, readers: ThreadPoolExecutor) -> None:
        selector = f"{RUN_LABEL}={self._settings.run_id}"
        try:
            listed = self._kubectl.list("pods", self._settings.namespace, labelSelector=selector)
            pods = {text_at(pod, "spec", "nodeName"): pod for pod in listed}
        except PermissionMissing as error:
            raise PermissionMissing(f"RBAC refuses the scan: {error.message}", RBAC_HINT) from None
        except ToolError:
            self._poll_failures += 1
            if self._poll_failures >= MAX_POLL_FAILURES:
                raise
            return
        self._poll_failures = 0
        for node, job in self._jobs.items():
            job.has_pod |= node in pods
            is_late = time.monotonic() - job.started > self._settings.seconds
            if job.reading is None and (
                is_late or _has_ended(pods.get(node, {})) or (job.has_pod and node not in pods)
            ):
                job.reading = readers.submit(self._read_result, node, job, pods.get(node, {}))
        self._check_admission()

    def _check_admission(self) -> None:
        """A Job is accepted even if its pod will be refused. Only an event tells."""
        now = time.monotonic()
        stuck = {job.name: now - job.started for job in self._jobs.values() if not job.has_pod and not job.reading}
        if max(stuck.values(), default=0) < EVENT_SECONDS or now - self._events_read_at < EVENT_SECONDS:
            return
        self._events_read_at = now
        try:
            events = self._kubectl.list("events", self._settings.namespace, fieldSelector="reason=FailedCreate")
            messages = [
                text_at(event, "message") for event in events if text_at(event, "involvedObject", "name") in stuck
            ]
        except (PermissionMissing, ToolError):
            messages = [self._policy_warning] if self._policy_warning and max(stuck.values()) > REFUSAL_SECONDS else []
        if any(job.has_pod for job in self._jobs.values()) or self._has_results:
            messages = [message for message in messages if "exceeded quota" not in message]  # there will be room
        if messages:
            reason = printable(messages[-1].removeprefix("Error creating: "), MAX_MESSAGE_LENGTH)
            hint = ADMISSION_HINT if "PodSecurity" in reason else "choose another namespace with --job-namespace"
            raise PermissionMissing(f"namespace {self._settings.namespace} refuses the scan's pod: {reason}", hint)

    def _collect(self) -> Iterator[NodeResult]:
        readings = [job.reading for job in self._jobs.values() if job.reading]
        if readings:
            wait(readings, POLL_SECONDS)
        else:
            time.sleep(POLL_SECONDS)
        for node, job in list(self._jobs.items()):
            if job.reading and job.reading.done():
                result = job.reading.result()
                self._finished_names.append(self._jobs.pop(node).name)
                self._has_results |= bool(result.entries)
                self._image_failures += result.remedy == IMAGE_REMEDY
                yield result

    def _read_result(self, node: str, job: _Job, pod: Object) -> NodeResult:
        state = _container_state(pod)
        problem, remedy = _describe_end(pod, self._settings, was_created=job.has_pod)
        if not state.keys() & {"running", "terminated"} or text_at(state, "terminated", "reason") == "StartError":
            return NodeResult(node, problem=problem, remedy=remedy)
        limit = f"--limit-bytes={wire.MAX_LOG_BYTES}"
        name = text_at(pod, "metadata", "name")
        try:
            log = self._kubectl.run("logs", self._namespace, limit, "--container=scan", "--", name).text
        except PermissionMissing as error:
            raise PermissionMissing(f"RBAC refuses the scan: {error.message}", RBAC_HINT) from None
        except MeshnetError as error:
            return NodeResult(node, problem=f"cannot read the scan's log: {error.message}", remedy=NODE_REMEDY)
        entries, other_output = wire.parse_log(log)
        entries = {subject: entries[subject] for subject in self._subjects[node] if subject in entries}
        if len(entries) == len(self._subjects[node]):
            return NodeResult(node, entries)
        return NodeResult(node, entries, f"{problem}: {other_output}" if other_output else problem, remedy)

    def _delete_finished(self) -> None:
        if self._finished_names:
            try:
                options = (self._namespace, "--wait=false", "--ignore-not-found")
                self._kubectl.run("delete", "jobs.batch", *options, *self._finished_names)
            except MeshnetError as error:
                self._warn(f"cannot delete the Jobs, so they stay until their TTL ends: {error.message}")
            self._finished_names = []


def _container_state(pod: Object) -> Object:
    statuses = objects_at(pod, "status", "containerStatuses")
    return next((mapping_at(status, "state") for status in statuses if status.get("name") == "scan"), {})


def _has_ended(pod: Object) -> bool:
    state = _container_state(pod)
    is_stuck = text_at(state, "waiting", "reason") in (*IMAGE_ERRORS, *START_ERRORS)
    return is_stuck or "terminated" in state or text_at(pod, "status", "phase") in ("Succeeded", "Failed")


def _describe_end(pod: Object, settings: JobSettings, *, was_created: bool) -> tuple[str, str]:
    """Return (problem, remedy) for a pod that has not delivered every result."""
    state = _container_state(pod)
    details = mapping_at(state, "waiting") or mapping_at(state, "terminated")
    if text_at(pod, "status", "reason"):  # the kubelet refused or evicted it
        details = mapping_at(pod, "status")
    reason = text_at(details, "reason")
    cause = printable(": ".join(filter(None, (reason, text_at(details, "message")))), 400)
    if reason in IMAGE_ERRORS:
        return f"cannot get the image {settings.image} ({cause})", IMAGE_REMEDY
    if reason in (*START_ERRORS, "StartError"):
        return f"the scan cannot start ({cause})", VERSION_REMEDY
    if reason in ("Completed", "Error"):
        return "the scan ended without a full result", VERSION_REMEDY
    if _has_ended(pod):
        return f"the node refused or stopped the scan ({cause})", NODE_REMEDY
    if not pod:
        return f"the scan's pod {'was deleted' if was_created else 'was never created'}", NODE_REMEDY
    return f"the scan timed out after {settings.seconds:g} s{f' ({cause})' if cause else ''}", NODE_REMEDY
