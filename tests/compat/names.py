"""Record what a killed `meshnet up` leaves for specs with domains: rules, store, table of names and a snapshot."""

import base64
import json
import zlib
from pathlib import Path

from tests.compat.bench import CLIENT
from tests.compat.hosts import printed_specs, results, router, store_file
from tests.compat.stored import BACKENDS, dump

SPECS = ("guests", "office", "vpn")
UP = "meshnet up guests.yaml office.yaml vpn.yaml --workers 1"
AS_SENDER = "setpriv --reuid 65534 --regid 65534 --clear-groups"
TABLES = Path("/run/meshnet/names")
NAMES = ("ads.test", "below.ads.test", "pixel.test", "a.tracker.test", "beacon.test", "shop.test")


def table_prefix(netns):
    return store_file(netns).stem.partition(".")[2] + "-"


def verdicts(bench, netns):
    command = f"meshnet explain --netns {netns} --out --uid 65534 --dport 80 -o json --dst"
    return {name: json.loads(bench.output(f"{command} {name}"))["result"] for name in NAMES}


def record_running(bench, netns):
    addresses = {
        name: bench.output(f"{AS_SENDER} dig -r +short @{CLIENT} {name} A {name} AAAA", inside=netns).split()
        for name in NAMES
    }
    prefix = table_prefix(netns)
    tables = {
        file.name.removeprefix(prefix): base64.b64encode(zlib.compress(zlib.compress(file.read_bytes()))).decode()
        for file in TABLES.glob(f"{prefix}*")
    }
    bench.run(f"meshnet doctor --netns {netns} --save snapshot.json")
    snapshot = json.dumps(json.loads((bench.folder / "snapshot.json").read_text()))
    return {
        "addresses": addresses,
        "tables": tables,
        "specs": printed_specs(bench, netns, SPECS),
        "verdicts": verdicts(bench, netns),
        "results": results(bench, "--rules snapshot.json"),
        "snapshot": snapshot.replace(netns, "router").replace(str(bench.folder), "FOLDER"),
    }


def restore_tables(recorded, netns):
    TABLES.mkdir(0o700, exist_ok=True)
    for suffix, text in recorded["tables"].items():
        file = TABLES / (table_prefix(netns) + suffix)
        file.write_bytes(zlib.decompress(zlib.decompress(base64.b64decode(text))))
        yield file


def record_names(bench):
    recorded = {"backends": {}}
    for backend in BACKENDS:
        netns = router(bench)
        with bench.background(f"{UP} --backend {backend}", netns) as process:
            assert "ready\n" in process.stdout, process.stderr.read()
            if backend == "nftables":
                recorded |= record_running(bench, netns)
        recorded["backends"][backend] = {
            "rules": dump(bench, netns, backend),
            "store": store_file(netns).read_text().replace(str(bench.folder), "FOLDER"),
        }
    return recorded
