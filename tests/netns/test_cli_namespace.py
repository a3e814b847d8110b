"""The apply, diff, verify and remove commands in a real namespace, including their errors."""

from __future__ import annotations

import contextlib
import fcntl
import subprocess
import time
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.netns import foreign
from tests.netns.commands import as_user, meshnet
from tests.netns.snapshot import foreign_lines, run, snapshot

if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.kernel.netns import Namespace

BACKENDS = ("iptables-nft", "iptables-legacy", "libiptc", "nftables")
COMMANDS = ("apply", "diff", "verify")
HEAD = "apiVersion: meshnet/v1\nkind: Interception\n"
TPROXY = HEAD + "name: web\nfamilies: [ipv4, ipv6]\ninbound: {mode: tproxy, excludePorts: [15020]}\n"
REDIRECT = HEAD + "name: web\nfamilies: [ipv4, ipv6]\ninbound: {mode: redirect, ports: [80, 443]}\n"


@pytest.fixture
def pod_file(tmp_path: Path) -> str:
    path = tmp_path / "pod.yaml"
    path.write_text(TPROXY)
    return str(path)


def name_of(namespace: Namespace) -> str:
    return namespace.ref.text


@pytest.mark.parametrize("backend", BACKENDS)
def test_full_round_trip(namespace: Namespace, pod_file: str, backend: str) -> None:
    """A namespace with foreign rules is unchanged after apply and remove."""
    foreign.populate(namespace, "iptables-nft" if backend == "iptables-nft" else "iptables-legacy")
    netns_args = ("--netns", name_of(namespace), "--backend", backend, "-o", "json")
    before = snapshot(namespace)

    missing = meshnet("diff", pod_file, *netns_args)
    assert missing.code == 1 and missing.data["in_sync"] is False and missing.data["differences"]
    assert snapshot(namespace) == before

    first = meshnet("apply", pod_file, *netns_args)
    assert first.code == 0 and first.data["changed"] is True and first.data["backend"] == backend
    held = snapshot(namespace)
    again = meshnet("apply", pod_file, *netns_args)
    assert again.code == 0 and again.data["changed"] is False and again.data["steps"] == []
    assert snapshot(namespace) == held

    same = meshnet("diff", pod_file, *netns_args)
    assert same.code == 0 and same.data["in_sync"] is True and same.data["differences"] == []

    proof = meshnet("verify", pod_file, *netns_args)
    assert proof.code == 0 and proof.data["ok"] is True and len(proof.data["probes"]) > 20
    assert all(probe["ok"] and probe["seen"] == probe["predicted"] for probe in proof.data["probes"])
    assert "rules_untouched" in proof.data
    assert snapshot(namespace) == held

    gone = meshnet("remove", *netns_args)
    assert gone.code == 0 and gone.data["changed"] is True
    assert snapshot(namespace) == before
    nothing = meshnet("remove", *netns_args)
    assert nothing.code == 0 and nothing.data["changed"] is False


@pytest.mark.parametrize("backend", BACKENDS)
def test_foreign_rules_in_shared_tables_are_kept(namespace: Namespace, pod_file: str, backend: str) -> None:
    """Compares the save output of both families after apply, after a second spec, and after remove."""
    variant = "iptables-nft" if backend == "iptables-nft" else "iptables-legacy"
    foreign.populate(namespace, variant)
    netns_args = ("--netns", name_of(namespace), "--backend", backend)

    def others() -> dict[str, list[str]]:
        return {key: foreign_lines(text) for key, text in snapshot(namespace).items() if key.startswith("ip")}

    tables = [f"iptables-{variant[9:]}", f"ip6tables-{variant[9:]}"]
    before = {key: lines for key, lines in others().items() if key in tables}
    for call, text in (
        (("apply", "-", *netns_args), TPROXY),
        (("apply", "-", *netns_args), REDIRECT),
        (("remove", *netns_args), ""),
    ):
        assert meshnet(*call, text=text).code == 0
        assert {key: lines for key, lines in others().items() if key in tables} == before


def test_a_dry_run_does_nothing(namespace: Namespace, pod_file: str) -> None:
    before = snapshot(namespace)
    shown = meshnet("apply", pod_file, "--netns", name_of(namespace), "--dry-run", "-o", "json")
    assert shown.code == 0 and shown.data["dry_run"] is True and shown.data["steps"]
    assert snapshot(namespace) == before
    meshnet("apply", pod_file, "--netns", name_of(namespace))
    held = snapshot(namespace)
    shown = meshnet("remove", "--netns", name_of(namespace), "-n", "-o", "json")
    assert shown.code == 0 and shown.data["steps"]
    assert snapshot(namespace) == held


def test_a_spec_from_standard_input(namespace: Namespace) -> None:
    assert meshnet("apply", "-", "--netns", name_of(namespace), text=TPROXY).code == 0
    assert meshnet("diff", "-", "--netns", name_of(namespace), text=TPROXY).code == 0
    other = meshnet("diff", "-", "--netns", name_of(namespace), text=REDIRECT)
    assert other.code == 1
    assert any(line.startswith("+") for line in other.out.splitlines())
    assert any(line.startswith("-") for line in other.out.splitlines())


@contextlib.contextmanager
def sleeper(namespace: Namespace) -> Iterator[int]:
    """Yield the pid of a process in the namespace."""
    process = subprocess.Popen(("ip", "netns", "exec", name_of(namespace), "sleep", "300"))
    try:
        inode = Path(f"/run/netns/{name_of(namespace)}").stat().st_ino
        limit = time.monotonic() + 20
        while Path(f"/proc/{process.pid}/ns/net").stat().st_ino != inode:
            assert time.monotonic() < limit, "the process has not entered the namespace"
            time.sleep(0.01)
        yield process.pid
    finally:
        process.kill()
        process.wait()


def test_a_namespace_by_process_and_by_path(namespace: Namespace, pod_file: str) -> None:
    """A name, a pid and a path all select the same namespace."""
    with sleeper(namespace) as pid:
        assert meshnet("apply", pod_file, "--pid", str(pid)).code == 0
        for key in (("--netns", name_of(namespace)), ("--netns", f"/run/netns/{name_of(namespace)}")):
            assert meshnet("diff", pod_file, *key).code == 0
        assert meshnet("remove", "--netns", f"/proc/{pid}/ns/net").code == 0
        assert meshnet("diff", pod_file, "--pid", str(pid)).code == 1


def test_name_and_pid_are_mutually_exclusive(namespace: Namespace) -> None:
    refused = meshnet("remove", "--netns", name_of(namespace), "--pid", "1")
    assert refused.code == 2 and "--pid" in refused.err


@pytest.mark.parametrize("command", ["apply", "diff", "remove", "verify"])
def test_without_root(command: str, namespace: Namespace) -> None:
    """As uid 0 without capabilities, a one-line error names the missing one."""
    spec = () if command == "remove" else ("-",)
    powerless = as_user(0, "--bounding-set=-all", "--inh-caps=-all")
    refused = meshnet(command, *spec, "--netns", name_of(namespace), text=TPROXY, before=powerless)
    assert refused.code == 4
    assert len(refused.words) == 1 and "CAP_NET_ADMIN" in refused.words[0], refused.err
    assert refused.out == ""


def test_as_nobody() -> None:
    refused = meshnet("apply", "-", "--netns", "any", text=TPROXY, before=as_user(65534))
    assert refused.code == 4
    assert len(refused.words) == 1 and "CAP_NET_ADMIN" in refused.words[0], refused.err


@pytest.mark.parametrize("place", ["mnt-nobody-made-this", "/run/netns/mnt-nobody-made-this", "/etc/hostname"])
@pytest.mark.parametrize("command", ["apply", "diff", "remove", "verify"])
def test_no_such_namespace(command: str, place: str) -> None:
    spec = () if command == "remove" else ("-",)
    refused = meshnet(command, *spec, "--netns", place, "-o", "json", text=TPROXY)
    assert refused.code == 3
    assert Path(place).name in refused.err
    assert refused.data["error"]["lines"]


def test_no_such_process() -> None:
    assert meshnet("remove", "--pid", "4194304").code == 3


@pytest.mark.parametrize("command", ["apply", "diff", "remove", "verify"])
def test_neither_iptables_nor_nft(command: str, namespace: Namespace) -> None:
    """With the programs hidden in a mount namespace, the error names the missing one."""
    spec = () if command == "remove" else ("-",)
    hide = (
        "for folder in /usr/sbin /sbin /usr/bin /bin /usr/local/sbin /usr/local/bin; do "
        'for tool in "$folder"/ip*tables* "$folder"/xtables* "$folder"/nft; do '
        'real=$(readlink -f "$tool"); [ -f "$real" ] && mount --bind /dev/null "$real"; '
        'done; done 2>/dev/null; exec "$@"'
    )
    without = ("unshare", "-m", "sh", "-c", hide, "sh")
    refused = meshnet(command, *spec, "--netns", name_of(namespace), text=TPROXY, before=without)
    assert refused.code == 4, refused.err
    assert "iptables" in refused.err and "not installed" in refused.err


def test_xtables_lock_is_busy(namespace: Namespace, tmp_path: Path) -> None:
    """In the namespace it started in, meshnet shares the legacy tools' lock, and waits for it with a timeout."""
    lock = tmp_path / "xtables.lock"
    inside = ("ip", "netns", "exec", name_of(namespace))
    before = snapshot(namespace)
    with lock.open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        env = {"XTABLES_LOCKFILE": str(lock)}
        refused = meshnet("apply", "-", "--backend", "iptables-legacy", text=TPROXY, before=inside, env=env)
        assert refused.code == 3, refused.err
        assert "lock" in refused.err
        assert snapshot(namespace) == before
        # When meshnet enters another namespace, the tools get a lock specific to that namespace.
        entering = meshnet(
            "apply", "-", "--backend", "iptables-legacy", "--netns", name_of(namespace), text=TPROXY, env=env
        )
        assert entering.code == 0, entering.err


WRONG = """\
apiVersion: meshnet/v1
kind: Interception
inbound:
  port: 65536
  ports: [http, "80-70"]
  excludeSources: [010.0.0.1, 10.0.0.5/24]
outbund: {mode: none}
interfaces: {exclude: ["a/b"]}
"""


@pytest.mark.parametrize("command", COMMANDS)
def test_invalid_spec(command: str, namespace: Namespace, tmp_path: Path) -> None:
    """All problems are reported with line numbers, before the namespace is opened."""
    path = tmp_path / "wrong.yaml"
    path.write_text(WRONG)
    before = snapshot(namespace)
    refused = meshnet(command, str(path), "--netns", name_of(namespace))
    assert refused.code == 2 and refused.out == ""
    lines = sorted(int(line.split(":")[1]) for line in refused.words if line.startswith(f"{path}:"))
    assert lines == [4, 5, 5, 6, 6, 7, 8], refused.err
    assert "outbound" in refused.err
    assert snapshot(namespace) == before
    from_input = meshnet(command, "-", "--netns", name_of(namespace), "-o", "json", text=WRONG)
    assert from_input.code == 2
    assert from_input.data["error"]["kind"] == "spec"
    assert all(line.startswith("<stdin>:") for line in from_input.words)


@pytest.mark.parametrize(
    "words",
    [
        ("aply", "-"),
        ("apply", "-", "--nets", "a"),
        ("apply", "-", "--backend", "ipfw"),
        ("apply",),
        ("apply", "/nowhere/pod.yaml"),
        ("remove", "--pid", "0"),
        ("remove", "--pid", "self"),
        ("diff", "-", "-o", "xml"),
        ("--what",),
    ],
)
def test_wrong_usage(words: tuple[str, ...]) -> None:
    refused = meshnet(*words, text=TPROXY)
    assert refused.code == 2 and refused.out == "" and refused.err


def test_rules_in_the_other_variant_are_removed(namespace: Namespace, pod_file: str) -> None:
    """After applying with legacy and then with nft, only the nft rules remain, and a notice says so."""
    netns_args = ("--netns", name_of(namespace), "-o", "json")
    before = snapshot(namespace)
    assert meshnet("apply", pod_file, *netns_args, "--backend", "iptables-legacy").code == 0
    moved = meshnet("apply", pod_file, *netns_args, "--backend", "iptables-nft")
    assert moved.code == 0 and any("iptables-legacy" in notice for notice in moved.data["notices"])
    assert "MESHNET" not in run(namespace, "iptables-legacy-save")
    assert meshnet("remove", *netns_args).code == 0
    assert snapshot(namespace) == before
