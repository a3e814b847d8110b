"""A cluster that answers the plugin's kubectl calls. Its messages are those of Kubernetes 1.34."""

import json
import threading
from urllib.parse import parse_qsl, urlsplit

from meshnet.kube import wire
from meshnet.kube.checkup import Checkup

HEALTHY = Checkup(mesh="meshnet", is_redirected=True, app_sees=("client",))
COMPLETED = {
    "phase": "Succeeded",
    "containerStatuses": [{"name": "scan", "state": {"terminated": {"reason": "Completed"}}}],
}


def uid(number):
    return f"00000000-0000-4000-8000-{number:012}"


def pod(number, node="node1", *, namespace="default", containers=("app",), metadata=None, status=None, **spec):
    return {
        "kind": "Pod",
        "metadata": {"name": f"web-{number}", "namespace": namespace, "uid": uid(number), **(metadata or {})},
        "spec": {"nodeName": node, "containers": [{"name": name} for name in containers], **spec},
        "status": {"phase": "Running", **(status or {})},
    }


def node(name, ready="True"):
    return {"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": ready}]}}


def waiting(reason, message=""):
    state = {"waiting": {"reason": reason, "message": message}}
    return {"phase": "Pending", "containerStatuses": [{"name": "scan", "state": state}]}


class SimulatedCluster:
    """``lists`` has the objects of each resource, and ``objects`` those fetched by name; ``paths``, by URL.

    ``checkups`` (by UID), ``statuses`` and ``logs`` (by node) replace a healthy answer. A status of None means no pod.
    ``refusals`` maps a part of a command line to kubectl's error.
    """

    def __init__(self, pods, nodes=("node1", "node2")):
        self.lists = {"pods": pods, "nodes": [*map(node, nodes)], "namespaces": [], "events": []}
        self.objects, self.checkups, self.statuses, self.logs, self.refusals = {}, {}, {}, {}, {}
        self.server, self.create_warning, self.pod_refusal = "https://api.example:6443", "", ""
        self.jobs, self.calls, self.max_jobs, self.created = {}, [], 0, 0
        self.keeps_server_path, self.paths = True, {}
        self._lock = threading.Lock()

    def answer(self, arguments, stdin):
        """Return (exit code, stdout, stderr)."""
        with self._lock:
            self.calls.append(arguments)
            for part, error in self.refusals.items():
                if part in " ".join(arguments):
                    return 1, "", error
            verb, *words = (word for word in arguments if not word.startswith("-"))
            out = getattr(self, f"_{verb}")(words, stdin)
        if out is None:
            return 1, "", f"Error from server (NotFound): {words[-1]} not found"
        return 0, out if isinstance(out, str) else json.dumps(out), self.create_warning * (verb == "create")

    def _version(self, words, stdin):
        return {}

    def _config(self, words, stdin):
        return {"contexts": [{"context": {}}], "clusters": [{"cluster": {"server": self.server}}]}

    def _get(self, words, stdin):
        if words[0].startswith("namespace/"):
            name = words[0].partition("/")[2]
            return next((one for one in self.lists["namespaces"] if one["metadata"]["name"] == name), {})
        if not words[0].startswith("/"):
            return self.objects.get(words[0])
        if words[0].endswith("/version"):
            return None if self.keeps_server_path else {"gitVersion": "v1"}
        if words[0] in self.paths:
            return self.paths[words[0]]
        url = urlsplit(words[0])
        query = dict(parse_qsl(url.query))
        items = self.lists.get(url.path.rpartition("/")[2], [])
        if query.get("labelSelector", "").startswith("meshnet/scan="):
            items = [one for one in map(self._job_pod, self.jobs) if one["status"] is not None]
        elif "spec.nodeName" in query.get("fieldSelector", ""):
            items = [one for one in items if f"={one['spec']['nodeName']}," in query["fieldSelector"]]
        elif query.get("fieldSelector", "").startswith("status.podIP="):  # it matches only the first address
            items = [one for one in items if f"={one['status']['podIPs'][0]['ip']}," in query["fieldSelector"]]
        start = int(query.get("continue", 0))
        end = start + int(query.get("limit", 0))
        return {"items": items[start:end], "metadata": {"continue": str(end) if end < len(items) else ""}}

    def _job_pod(self, name):
        spec = self.jobs[name]["spec"]["template"]["spec"]
        return {"metadata": {"name": name}, "spec": spec, "status": self.statuses.get(spec["nodeName"], COMPLETED)}

    def _create(self, words, stdin):
        for job in json.loads(stdin)["items"]:
            self.jobs[job["metadata"]["name"]] = job
            self.created += 1
            if self.pod_refusal:
                self.lists["events"].append({"involvedObject": job["metadata"], "message": self.pod_refusal})
        self.max_jobs = max(self.max_jobs, len(self.jobs))
        return ""

    def _delete(self, words, stdin):
        for name in words[1:]:
            self.jobs.pop(name, None)
        return ""

    def _logs(self, words, stdin):
        spec = self._job_pod(words[0])["spec"]
        if spec["nodeName"] in self.logs:
            return self.logs[spec["nodeName"]]
        (option,) = (word for word in spec["containers"][0]["command"] if word.startswith("--for-kubectl="))
        entries = (wire.Entry(one, self.checkups.get(one, HEALTHY)) for one in option.partition("=")[2].split(","))
        return "".join(f"{wire.format_entry(entry)}\n" for entry in entries)
