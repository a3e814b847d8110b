"""Record the files that a release prints for users to keep: snapshots, injected manifests, units and the chart."""

import json

import yaml

from tests.compat.admitted import record_admitted
from tests.compat.bench import CLIENT, HERE, POD
from tests.compat.hosts import record_hosts
from tests.compat.learned import record_learned
from tests.compat.names import record_names

INJECTIONS = {
    "embedded": "--image IMAGE --spec spec.yaml",
    "envoy": "--image IMAGE --spec spec.yaml --envoy ENVOY --http 80",
    "cni": "--image IMAGE --spec spec.yaml --cni",
}
UNITS = {
    "pod": "spec.yaml --backend nftables",
    "backend": "backend.yaml --backend nftables",
    "folder": "specs --backend nftables",
}


def snapshot_answers(bench, file):
    findings = json.loads(bench.run(f"meshnet doctor {file} -o json").stdout)["findings"]
    explained = json.loads(
        bench.output(f"meshnet explain --rules {file} --src {CLIENT} --dst {POD} --dport 80 -o json")
    )
    return {
        "errors": sorted({finding["kind"] for finding in findings if finding["severity"] == "error"}),
        "result": explained["result"],
    }


def record_snapshots(bench):
    def save():
        bench.run(f"meshnet doctor --netns {bench.pod} --save snapshot.json")
        text = json.dumps(json.loads((bench.folder / "snapshot.json").read_text())).replace(bench.pod, "pod")
        return {"text": text, "answers": snapshot_answers(bench, "snapshot.json")}

    bench.output(f"meshnet apply spec.yaml --netns {bench.pod} --backend nftables")
    with bench.web_server(bench.pod, POD):
        without_proxy = save()
        with bench.background("meshnet sidecar spec.yaml", bench.pod) as proxy:
            assert proxy.stdout.readline()
            return {"without proxy": without_proxy, "with proxy": save()}


def record_injections(bench):
    return {name: bench.output(f"meshnet inject web.yaml {options}") for name, options in INJECTIONS.items()}


def record_units(bench):
    checkout = bench.python.parents[2]
    places = {str(bench.python): "PYTHON", str(bench.folder): "FOLDER", str(checkout): "CHECKOUT"}
    (bench.folder / "specs").mkdir()
    units = {name: bench.output(f"meshnet systemd {arguments}") for name, arguments in UNITS.items()}
    for path, placeholder in places.items():
        units = {name: text.replace(path, placeholder) for name, text in units.items()}
    return units


def chart_settings(bench, checkout, values):
    """Return what a file of values decides: the plugin's entry, the agents' images and commands, and the rollout."""
    text = bench.output(f"helm template meshnet {checkout}/scripts/chart --namespace mesh --values {values}")
    objects = {item["kind"]: item for item in yaml.safe_load_all(text) if item}
    agent = objects["DaemonSet"]["spec"]
    containers = agent["template"]["spec"]["containers"]
    return {
        "entry": json.loads(objects["ConfigMap"]["data"]["entry.json"]),
        "commands": {container["name"]: [container["image"], *container["command"]] for container in containers},
        "selector": agent["selector"],  # Kubernetes refuses to change it
        "rollout": agent["updateStrategy"],
    }


def record_chart(bench):
    checkout = bench.python.parents[2]
    return {
        "defaults": yaml.safe_load((checkout / "scripts/chart/values.yaml").read_text()),
        "choices": chart_choices(checkout),
        "settings": chart_settings(bench, checkout, HERE / "inputs/values.yaml"),
    }


def chart_choices(checkout):
    properties = json.loads((checkout / "scripts/chart/values.schema.json").read_text())["properties"]
    return {name: rule["enum"] for name, rule in properties.items() if "enum" in rule}


RECORDERS = {
    "snapshots": record_snapshots,
    "injections": record_injections,
    "units": record_units,
    "chart": record_chart,
    "hosts": record_hosts,
    "domains": record_names,
    "admitted": record_admitted,
    "learned": record_learned,
}
