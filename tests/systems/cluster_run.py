#!/usr/bin/env python3
"""Install, upgrade, break and uninstall the CNI plugin on a real Kubernetes node, while new pods keep starting.

Throughout the test, a pod without a sidecar is started every second. The test fails if such a pod doesn't start on the
first attempt, or if a pod with a sidecar isn't intercepted. The results are printed as a table.
"""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
import threading
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from cluster_build import CACHE, CHECKOUT, NODE, build, build_images, print_progress
from cluster_node import ApiRequestError, Node, load, run_inside

if TYPE_CHECKING:
    from collections.abc import Callable

OLD, NEW = "docker.io/library/meshnet:old", "docker.io/library/meshnet:new"
CONF_DIR, BIN_DIR = "/etc/cni/net.d", "/opt/cni/bin"
OUTSIDE, MESH = "outside", "mesh"
"""The Kubernetes namespaces for pods without and with a sidecar."""

MAX_PENDING_PODS = 10
"""Limit on pods starting concurrently, for slow machines."""

TIMEOUT_SECONDS = 300

PROXY = """
import socket, threading
def serve(port):
    server = socket.create_server(("", port))
    while True:
        client = server.accept()[0]
        client.sendall(str(port).encode())
        client.close()
for port in (15001, 15006, 15011): threading.Thread(target=serve, args=(port,)).start()
"""
"""A fake sidecar that replies to each connection with the port it arrived on."""

APPLICATION = """
import socket, time
for attempt in range(60):
    try:
        with socket.create_connection(("192.0.2.1", 80), 2) as server:
            answer = server.recv(100).decode()
        break
    except ConnectionRefusedError:
        answer = "the proxy isn't listening"
        time.sleep(0.5)
    except OSError as error:
        answer = f"not intercepted: {error}"
        break
open("/dev/termination-log", "w").write(answer)
"""
"""Connects to an unused address (RFC 5737) and reports which proxy port replied."""


class Failure(Exception):
    """A test step found a problem."""


@dataclass
class Pods:
    """Starts a pod outside the mesh every second, and notes how long each one took."""

    node: Node
    pending: dict[str, float] = field(default_factory=dict)
    seconds: list[float] = field(default_factory=list)
    problems: dict[str, str] = field(default_factory=dict)
    stop: threading.Event = field(default_factory=threading.Event)

    def run(self) -> None:
        """Keep starting pods until ``stop`` is set, then wait for the pending ones."""
        numbers = itertools.count(1)
        while not self.stop.wait(1) or self.pending:
            try:
                if not self.stop.is_set() and len(self.pending) < MAX_PENDING_PODS:
                    name = f"pod-{next(numbers)}"
                    self.node.api("POST", f"/api/v1/namespaces/{OUTSIDE}/pods", pod(name, [container("pause")]))
                    self.pending[name] = time.monotonic()
                self.poll()
            except (ApiRequestError, OSError, ValueError) as error:
                self.problems["the API server"] = str(error)

    def poll(self) -> None:
        """Delete pods that have started, and record any that failed to start on the first attempt."""
        path = f"/api/v1/namespaces/{OUTSIDE}/pods"
        for item in self.node.api("GET", path)["items"]:
            name = item["metadata"]["name"]
            if item["status"]["phase"] == "Running" and name in self.pending:
                self.seconds.append(time.monotonic() - self.pending.pop(name))
                self.node.api("DELETE", f"{path}/{name}?gracePeriodSeconds=1")
        for event in self.node.api("GET", "/api/v1/events?fieldSelector=type=Warning")["items"]:
            subject = event["involvedObject"]
            if subject.get("namespace") in (OUTSIDE, MESH):
                name = f"{subject['namespace']}/{subject['name']}"
                self.problems.setdefault(name, f"{event['reason']}: {event['message']}")
        for name in [name for name, start in self.pending.items() if time.monotonic() - start > TIMEOUT_SECONDS]:
            self.problems[f"{OUTSIDE}/{name}"] = f"it didn't start within {TIMEOUT_SECONDS} s"
            del self.pending[name]


def container(name: str, *command: str, user: int = 1000) -> dict[str, Any]:
    base: dict[str, Any] = {"name": name, "imagePullPolicy": "Never", "image": OLD if command else "localhost/pause:1"}
    return base | ({"command": list(command), "securityContext": {"runAsUser": user}} if command else {})


def pod(name: str, containers: list[dict[str, Any]], **annotations: str) -> dict[str, Any]:
    spec = {"containers": containers, "restartPolicy": "Never", "automountServiceAccountToken": False}
    spec["terminationGracePeriodSeconds"] = 1
    return {"metadata": {"name": name, "annotations": annotations}, "spec": spec}


def wait_until(check: Callable[[], object], problem: str, seconds: float = TIMEOUT_SECONDS) -> None:
    """Wait until ``check`` returns true. Raises Failure with ``problem`` on timeout."""
    deadline = time.monotonic() + seconds
    while not check():
        if time.monotonic() > deadline:
            raise Failure(f"{problem} after {seconds:g} s")
        time.sleep(0.3)


@dataclass(frozen=True)
class Step:
    name: str
    seconds: float
    pods: int
    slowest: float
    intercepted: int
    problems: list[str]

    def row(self) -> str:
        result = "ok" if not self.problems else "FAILED"
        numbers = f"{self.seconds:7.0f} s {self.pods:8} {self.slowest:8.1f} s {self.intercepted:12}"
        problem_lines = [f"    {problem[:300]}" for problem in self.problems[:5]]
        if len(self.problems) > 5:
            problem_lines.append(f"    and {len(self.problems) - 5} more")
        return "\n".join([f"{self.name:52}{numbers}  {result}", *problem_lines])


class Scenario:
    """The steps of the test. Each raises Failure if it finds a problem."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.numbers = itertools.count(1)

    def steps(self) -> dict[str, Callable[[], int]]:
        """Return the steps by display name. Each returns the number of pods that were intercepted."""
        return {
            "install": self.install,
            "kill the agent": self.restart_agent,
            "two agents at once, then the first one again": self.two_agents,
            "change the settings": self.change_settings,
            "a wrong token, which the agent replaces": self.wrong_token,
            "upgrade with a 60 s image pull and a wrong token": self.upgrade,
            "30 mesh pods at once": lambda: self.check_interception(30),
            "kubectl delete": self.delete,
            "kubectl delete while the agent can't run": self.delete_without_agent,
            "meshnet cni manifests --uninstall": self.remove_leftovers,
        }

    def install(self) -> int:
        self.apply("--image", OLD)
        self.wait_for_rollout("meshnet-cni")
        return self.check_interception()

    def restart_agent(self) -> int:
        self.kill_agent()
        count = self.check_interception()
        self.wait_for_rollout("meshnet-cni")
        return count

    def two_agents(self) -> int:
        template = self.agent_template()
        template["metadata"]["name"] = "second-agent"
        template["metadata"]["labels"] = {}
        template["spec"]["containers"][0]["image"] = NEW
        template["spec"]["nodeName"] = "node1"
        load(NEW)
        self.node.api("POST", "/api/v1/namespaces/kube-system/pods", template)
        wait_until(lambda: self.version() == NEW, "the second agent didn't install its plugin")
        count = self.check_interception()
        if self.version() != NEW:
            raise Failure("the first agent has replaced the plugin of the second one")
        self.node.api("DELETE", "/api/v1/namespaces/kube-system/pods/second-agent")
        wait_until(lambda: self.version() == OLD, "the first agent didn't take over again")
        run_inside("ctr", "-n", "k8s.io", "images", "rm", NEW)
        return count + self.check_interception()

    def change_settings(self) -> int:
        (CACHE / "settings.yaml").write_text("outbound: {port: 15011}\n")
        self.apply("--image", OLD, "--interception", str(CACHE / "settings.yaml"))
        self.wait_for_rollout("meshnet-cni")
        return self.check_interception(port="15011")

    def wrong_token(self) -> int:
        self.corrupt_token()
        count = self.check_interception(port="15011")
        wait_until(lambda: "corrupted" not in self.kubeconfig().read_text(), "the agent didn't write the right token")
        return count

    def upgrade(self) -> int:
        self.apply("--image", NEW)
        start = time.monotonic()
        wait_until(lambda: not self.agents("Running"), "the old agent is still running")
        self.corrupt_token()
        count = 0
        while time.monotonic() - start < 60:
            count += self.check_interception(port="15011")
        load(NEW)
        self.wait_for_rollout("meshnet-cni")
        if self.version() != NEW:
            raise Failure("the new agent didn't install its plugin")
        return count + self.check_interception()

    def delete(self) -> int:
        run_inside("kubectl", "delete", "-f", "-", text=self.manifests("--image", NEW))
        wait_until(lambda: not self.leftovers(), "files of the plugin are still on the node")
        wait_until(lambda: not self.agents(), "the agent is still there")
        return 0

    def delete_without_agent(self) -> int:
        self.apply("--image", NEW)
        self.wait_for_rollout("meshnet-cni")
        count = self.check_interception()
        for _ in range(2):  # after two crashes, kubelet delays the next restart
            self.kill_agent()
        run_inside("kubectl", "delete", "-f", "-", text=self.manifests("--image", NEW))
        wait_until(lambda: not self.agents(), "the agent is still there")
        if not self.leftovers():
            raise Failure("the agent has uninstalled the plugin, so this step shows nothing")
        time.sleep(10)  # let some pods without a sidecar start in this state
        return count + self.check_interception()

    def remove_leftovers(self) -> int:
        self.apply("--image", NEW, "--uninstall")
        self.wait_for_rollout("meshnet-cni-uninstall")
        if self.leftovers():
            raise Failure(f"still on the node: {', '.join(self.leftovers())}")
        run_inside("kubectl", "delete", "-f", "-", text=self.manifests("--uninstall"))
        return 0

    def manifests(self, *options: str) -> str:
        argv = (sys.executable, "-m", "meshnet", "cni", "manifests", "--no-surge", *options)
        return subprocess.run(argv, cwd=CHECKOUT, capture_output=True, text=True, check=True).stdout

    def apply(self, *options: str) -> None:
        run_inside("kubectl", "apply", "-f", "-", text=self.manifests(*options))

    def wait_for_rollout(self, name: str) -> None:
        run_inside(
            "kubectl", "-n", "kube-system", "rollout", "status", f"daemonset/{name}", f"--timeout={TIMEOUT_SECONDS}s"
        )

    def agent_template(self) -> dict[str, Any]:
        path = "/apis/apps/v1/namespaces/kube-system/daemonsets/meshnet-cni"
        template: dict[str, Any] = self.node.api("GET", path)["spec"]["template"]
        return template

    def agents(self, phase: str = "") -> list[dict[str, Any]]:
        query = "labelSelector=app.kubernetes.io/name=meshnet-cni"
        pods = self.node.api("GET", f"/api/v1/namespaces/kube-system/pods?{query}")["items"]
        return [item for item in pods if phase in ("", item["status"]["phase"])]

    def kill_agent(self) -> None:
        """Kill the agent's process, and wait until kubelet has noticed."""

        def status() -> dict[str, Any]:
            (agent,) = self.agents()
            container_status: dict[str, Any] = agent["status"]["containerStatuses"][0]
            return container_status

        wait_until(lambda: "running" in status()["state"], "the agent isn't running")
        killed = status()["containerID"]
        run_inside("ctr", "-n", "k8s.io", "tasks", "kill", "--signal", "SIGKILL", killed.removeprefix("containerd://"))
        wait_until(
            lambda: status()["containerID"] != killed or "running" not in status()["state"], "the agent wasn't killed"
        )

    def kubeconfig(self) -> Any:
        return self.node.file(f"{CONF_DIR}/meshnet-cni.kubeconfig")

    def corrupt_token(self) -> None:
        data = json.loads(self.kubeconfig().read_text())
        data["users"][0]["user"]["token"] = "corrupted"
        self.kubeconfig().write_text(json.dumps(data))

    def version(self) -> str:
        """Return the name of the image that the installed plugin comes from."""
        bin_dir = self.node.file(BIN_DIR)
        link = bin_dir / "meshnet-cni"
        return (bin_dir / link.readlink()).with_name("name").read_text().strip() if link.is_symlink() else ""

    def leftovers(self) -> list[str]:
        """Return the names of the plugin's files on the node, and of any configurations that refer to it."""
        networks, programs = self.node.file(CONF_DIR), self.node.file(BIN_DIR)
        files = [path for directory in (networks, programs) for path in directory.iterdir() if "meshnet" in path.name]
        files += [path for path in networks.glob("*.conflist") if "meshnet-cni" in path.read_text()]
        return [path.name for path in files]

    def check_interception(self, count: int = 1, port: str = "15001") -> int:
        """Start ``count`` pods with a sidecar and return ``count``. Raises Failure if one is not intercepted."""
        path = f"/api/v1/namespaces/{MESH}/pods"
        names = [f"pod-{next(self.numbers)}" for _ in range(count)]
        containers = [
            container("istio-proxy", "python3", "-c", PROXY, user=1337),
            container("application", "python3", "-c", APPLICATION),
        ]
        for name in names:
            annotations = {"sidecar.istio.io/status": '{"containers": ["istio-proxy"]}'}
            self.node.api("POST", path, pod(name, containers, **annotations))
        for name in names:
            wait_until(lambda name=name: self.termination_message(f"{path}/{name}"), f"{MESH}/{name} didn't start")
            reply = self.termination_message(f"{path}/{name}")
            if reply != port:
                raise Failure(f"{MESH}/{name} expected a reply from sidecar port {port}, got: {reply}")
            self.node.api("DELETE", f"{path}/{name}")
        return count

    def termination_message(self, path: str) -> str:
        """Return the application's termination message, or "" if it has not exited yet."""
        for status in self.node.api("GET", path)["status"].get("containerStatuses", []):
            if status["name"] == "application" and "terminated" in status["state"]:
                return str(status["state"]["terminated"].get("message") or "no reply")
        return ""


def run_step(name: str, step: Callable[[], int], pods: Pods) -> Step:
    start, before = time.monotonic(), len(pods.seconds)
    count, problems = 0, []
    try:
        count = step()
    except Failure as error:
        problems = [str(error)]
    except ApiRequestError as error:
        problems = [f"the API server refused a request: {error}"]
    except subprocess.CalledProcessError as error:
        problems = [f"{' '.join(map(str, error.cmd))}: {error.stderr.strip()}"]
    problems += [f"{subject}: {problem}" for subject, problem in pods.problems.items()]
    seconds = pods.seconds[before:]
    return Step(name, time.monotonic() - start, len(seconds), max(seconds, default=0), count, problems)


def finish(pods: Pods, thread: threading.Thread) -> int:
    """Wait for the pods that are still starting."""
    pods.stop.set()
    thread.join()
    if pods.pending:
        raise Failure("the pods outside the mesh weren't watched until the end")
    return 0


def prepare(node: Node) -> None:
    """Make the namespaces, and wait until pods may be created in them."""
    load("localhost/pause:1")
    load(OLD)
    for name in (OUTSIDE, MESH):
        node.api("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        path = f"/api/v1/namespaces/{name}/serviceaccounts"
        wait_until(lambda path=path: node.api("GET", path)["items"], "no service account")


def main() -> int:
    build()
    build_images(OLD, NEW)
    print_progress("start the node")
    with Node() as node:
        prepare(node)
        pods = Pods(node)
        thread = threading.Thread(target=pods.run, daemon=True)
        thread.start()
        print(f"{'step':52}{'time':>9} {'new pods':>8} {'slowest':>10} {'intercepted':>12}")
        steps = []
        for name, step in [*Scenario(node).steps().items(), ("the last pods", lambda: finish(pods, thread))]:
            steps.append(run_step(name, step, pods))
            print(steps[-1].row(), flush=True)
            if steps[-1].problems:
                break
    count = f"{len(pods.seconds)} pods outside the mesh and {sum(step.intercepted for step in steps)} in it"
    failed = bool(steps[-1].problems)
    print(f"FAILED; logs are in {NODE}/var/log" if failed else f"PASSED: {count} started at the first try")
    return 1 if failed else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
