"""Record a release by running it. As root: python -m tests.compat.record NAME CHECKOUT [PART...]

CHECKOUT is the released commit with its own .venv. A PART is an observer's name, "stored", or a key of
printed.RECORDERS. The chart needs helm. Never edit a recording.
"""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path

from tests.compat.bench import HERE, Bench
from tests.compat.printed import RECORDERS
from tests.compat.stored import BACKENDS, SPECS, dump
from tests.compat.surface import OBSERVERS, ROOT_OBSERVERS


@contextlib.contextmanager
def open_bench(checkout):
    prefix = os.environ.get("MESHNET_TEST_PREFIX", "mnrecord")
    with contextlib.ExitStack() as stack:

        def new_namespace():
            name = f"{prefix}{uuid.uuid4().hex[:8]}"
            subprocess.run(["ip", "netns", "add", name], check=True)
            stack.callback(subprocess.run, ["ip", "netns", "delete", name], check=True)
            subprocess.run(["ip", "-n", name, "link", "set", "lo", "up"], check=True)
            return name

        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=prefix)))
        yield Bench(checkout / ".venv/bin/python", folder, new_namespace)


def record_stored(bench, checkout, target):
    rules = {}
    for backend in BACKENDS:
        for spec in SPECS:
            netns = bench.new_namespace()
            bench.output(f"meshnet apply {spec}.yaml --netns {netns} --backend {backend}")
            rules[f"{backend} {spec}"] = dump(bench, netns, backend)
    entry = bench.write_entry(interception={"inbound": {"excludePorts": [22]}})
    bench.output(f"meshnet cni install --entry entry.json {bench.node}")
    assert bench.plugin("ADD", entry).returncode == 0
    (state,) = bench.folder.glob("state/mesh/*")
    identity = os.stat(f"/run/netns/{bench.pod}")
    cni = {
        "conflist": (bench.folder / "net.d/10-mesh.conflist").read_text().replace(str(bench.folder), "FOLDER"),
        "state_name": state.name.replace(f"{identity.st_dev}.{identity.st_ino}", "DEVICE.INODE"),
        "state": state.read_text().replace(bench.pod, "pod"),
        "rules": dump(bench, bench.pod, "iptables-nft"),
    }
    stored = {
        "rules": rules,
        "cni": cni,
        "specs": {path.name: path.read_text() for path in sorted(checkout.glob("docs/examples/*"))},
        "cases": {path.name: path.read_text() for path in sorted(checkout.glob("docs/scenario/*"))},
        "scenarios": {path.stem: path.read_text() for path in sorted(checkout.glob("meshnet/**/scenarios/*.yaml"))},
        "runs": {
            scenario["name"]: scenario.get("runs") or scenario["rows"]
            for scenario in json.loads(bench.output("meshnet lab list -o json"))["scenarios"]
        },
    }
    (target / "stored.json").write_text(json.dumps(stored, indent=1) + "\n")


def main(name, checkout, *parts):
    checkout = Path(checkout).absolute()
    target = HERE / "releases" / name
    target.mkdir(parents=True, exist_ok=True)
    file = target / "surface.json"
    surface = json.loads(file.read_text()) if parts and file.exists() else {}
    observers = OBSERVERS | ROOT_OBSERVERS
    for part in parts or (*observers, "stored", *RECORDERS):
        print(part, flush=True)
        with open_bench(checkout) as bench:
            if part == "stored":
                record_stored(bench, checkout, target)
                continue
            if part in RECORDERS:
                (target / f"{part}.json").write_text(json.dumps(RECORDERS[part](bench), indent=1) + "\n")
                continue
            facts = {}
            for subject, fact in observers[part](bench):
                facts.setdefault(subject, set()).add(fact)
        surface[part] = {subject: " ".join(sorted(facts[subject])) for subject in facts}
        file.write_text(json.dumps(surface, indent=1, sort_keys=True) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
