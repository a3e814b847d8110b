"""The apply, diff, verify and remove commands in a real namespace, including their errors."""

from __future__ import annotations

import contextlib
import fcntl
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.netns.rigging import foreign
from tests.netns.rigging.commands import as_user, meshnet
from tests.netns.rigging.processes import resident_in
from tests.netns.rigging.shell import run
from tests.netns.rigging.snapshot import foreign_lines, snapshot

if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.core.kernel.netns import Namespace

BACKENDS = ("iptables-nft", "iptables-legacy", "libiptc", "nftables")
COMMANDS = ("apply", "diff", "verify")
SPEC_HEADER = "apiVersion: meshnet/v1\nkind: Interception\n"
TPROXY = SPEC_HEADER + "name: web\nfamilies: [ipv4, ipv6]\ninbound: {mode: tproxy, excludePorts: [15020]}\n"
REDIRECT = SPEC_HEADER + "name: web\nfamilies: [ipv4, ipv6]\ninbound: {mode: redirect, ports: [80, 443]}\n"


@pytest.fixture
def pod_file(tmp_path: Path) -> str:
    path = tmp_path / "pod.yaml"
    path.write_text(TPROXY)
    return str(path)


def netns_name(namespace: Namespace) -> str:
    return namespace.ref.text


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_full_round_trip(namespace: Namespace, pod_file: str, backend: str) -> None:
    """A namespace with foreign rules is unchanged after apply and remove."""
    foreign.populate(namespace, "iptables-nft" if backend == "iptables-nft" else "iptables-legacy")
    # A foreign policy rule would send this address's connections to meshnet's table, and so past the proxy.
    run(namespace, "ip", "addr", "del", "fd99::7/128", "dev", "lo")
    netns_args = ("--netns", netns_name(namespace), "--backend", backend, "-o", "json")
    before = snapshot(namespace)

    diff_before = meshnet("diff", pod_file, *netns_args)
    assert diff_before.code == 1 and diff_before.data["in_sync"] is False and diff_before.data["differences"]
    assert snapshot(namespace) == before

    first = meshnet("apply", pod_file, *netns_args)
    assert first.code == 0 and first.data["changed"] is True and first.data["backend"] == backend
    applied = snapshot(namespace)
    again = meshnet("apply", pod_file, *netns_args)
    assert again.code == 0 and again.data["changed"] is False and again.data["steps"] == []
    assert snapshot(namespace) == applied

    diff_after = meshnet("diff", pod_file, *netns_args)
    assert diff_after.code == 0 and diff_after.data["in_sync"] is True and diff_after.data["differences"] == []

    verification = meshnet("verify", pod_file, *netns_args)
    assert verification.code == 0 and verification.data["ok"] is True and len(verification.data["probes"]) > 20
    assert all(probe["ok"] and probe["observed"] == probe["predicted"] for probe in verification.data["probes"])
    assert "rules_untouched" in verification.data
    assert snapshot(namespace) == applied

    removal = meshnet("remove", *netns_args)
    assert removal.code == 0 and removal.data["changed"] is True
    assert snapshot(namespace) == before
    second_removal = meshnet("remove", *netns_args)
    assert second_removal.code == 0 and second_removal.data["changed"] is False


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_foreign_rules_in_shared_tables_are_kept(namespace: Namespace, pod_file: str, backend: str) -> None:
    """Compares the save output of both families after apply, after a second spec, and after remove."""
    variant = "iptables-nft" if backend == "iptables-nft" else "iptables-legacy"
    foreign.populate(namespace, variant)
    netns_args = ("--netns", netns_name(namespace), "--backend", backend)

    def foreign_rules() -> dict[str, list[str]]:
        return {key: foreign_lines(text) for key, text in snapshot(namespace).items() if key.startswith("ip")}

    tables = [f"iptables-{variant[9:]}", f"ip6tables-{variant[9:]}"]
    before = {key: lines for key, lines in foreign_rules().items() if key in tables}
    for call, text in (
        (("apply", "-", *netns_args), TPROXY),
        (("apply", "-", *netns_args), REDIRECT),
        (("remove", *netns_args), ""),
    ):
        assert meshnet(*call, text=text).code == 0
        assert {key: lines for key, lines in foreign_rules().items() if key in tables} == before


@pytest.mark.slow
def test_a_dry_run_does_nothing(namespace: Namespace, pod_file: str) -> None:
    before = snapshot(namespace)
    result = meshnet("apply", pod_file, "--netns", netns_name(namespace), "--dry-run", "-o", "json")
    assert result.code == 0 and result.data["dry_run"] is True and result.data["steps"]
    assert snapshot(namespace) == before
    meshnet("apply", pod_file, "--netns", netns_name(namespace))
    applied = snapshot(namespace)
    result = meshnet("remove", "--netns", netns_name(namespace), "-n", "-o", "json")
    assert result.code == 0 and result.data["steps"]
    assert snapshot(namespace) == applied


@pytest.mark.slow
def test_a_spec_from_standard_input(namespace: Namespace) -> None:
    assert meshnet("apply", "-", "--netns", netns_name(namespace), text=TPROXY).code == 0
    assert meshnet("diff", "-", "--netns", netns_name(namespace), text=TPROXY).code == 0
    other = meshnet("diff", "-", "--netns", netns_name(namespace), text=REDIRECT)
    assert other.code == 1
    assert any(line.startswith("+") for line in other.out.splitlines())
    assert any(line.startswith("-") for line in other.out.splitlines())


@contextlib.contextmanager
def process_in(namespace: Namespace) -> Iterator[int]:
    """Yield the pid of a process in the namespace."""
    with resident_in(namespace) as process:
        yield process.pid


@pytest.mark.slow
def test_a_namespace_by_process_and_by_path(namespace: Namespace, pod_file: str) -> None:
    """A name, a pid and a path all select the same namespace."""
    with process_in(namespace) as pid:
        assert meshnet("apply", pod_file, "--pid", str(pid)).code == 0
        for key in (("--netns", netns_name(namespace)), ("--netns", f"/run/netns/{netns_name(namespace)}")):
            assert meshnet("diff", pod_file, *key).code == 0
        assert meshnet("remove", "--netns", f"/proc/{pid}/ns/net").code == 0
        assert meshnet("diff", pod_file, "--pid", str(pid)).code == 1


def test_name_and_pid_are_mutually_exclusive(namespace: Namespace) -> None:
    result = meshnet("remove", "--netns", netns_name(namespace), "--pid", "1")
    assert result.code == 2 and "--pid" in result.err


@pytest.mark.slow
@pytest.mark.parametrize("command", ["apply", "diff", "remove", "verify"])
def test_without_capabilities(command: str, namespace: Namespace) -> None:
    """As uid 0 without capabilities, a one-line error names the missing one."""
    spec = () if command == "remove" else ("-",)
    without_capabilities = as_user(0, "--bounding-set=-all", "--inh-caps=-all")
    result = meshnet(command, *spec, "--netns", netns_name(namespace), text=TPROXY, prefix=without_capabilities)
    assert result.code == 4
    assert len(result.err_lines) == 1 and "CAP_NET_ADMIN" in result.err_lines[0], result.err
    assert result.out == ""


def test_as_unprivileged_user() -> None:
    result = meshnet("apply", "-", "--netns", "any", text=TPROXY, prefix=as_user(65534))
    assert result.code == 4
    assert len(result.err_lines) == 1 and "CAP_NET_ADMIN" in result.err_lines[0], result.err


@pytest.mark.slow
@pytest.mark.parametrize("name_or_path", ["mnt-nonexistent", "/run/netns/mnt-nonexistent", "/etc/hostname"])
@pytest.mark.parametrize("command", ["apply", "diff", "remove", "verify"])
def test_no_such_namespace(command: str, name_or_path: str) -> None:
    spec = () if command == "remove" else ("-",)
    result = meshnet(command, *spec, "--netns", name_or_path, "-o", "json", text=TPROXY)
    assert result.code == 3
    assert Path(name_or_path).name in result.err
    assert result.data["error"]["lines"]


def test_no_such_process() -> None:
    assert meshnet("remove", "--pid", "4194304").code == 3


@pytest.mark.slow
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
    without_tools = ("unshare", "-m", "sh", "-c", hide, "sh")
    result = meshnet(command, *spec, "--netns", netns_name(namespace), text=TPROXY, prefix=without_tools)
    assert result.code == 4, result.err
    assert "iptables" in result.err and "not installed" in result.err


@pytest.mark.slow
def test_xtables_lock_is_busy(namespace: Namespace, tmp_path: Path) -> None:
    """In the namespace it started in, meshnet shares the legacy tools' lock, and waits for it with a timeout."""
    lock = tmp_path / "xtables.lock"
    inside = ("ip", "netns", "exec", netns_name(namespace))
    before = snapshot(namespace)
    with lock.open("w") as lock_file:
        fcntl.flock(lock_file, fcntl.LOCK_EX)
        env = {"XTABLES_LOCKFILE": str(lock)}
        result = meshnet("apply", "-", "--backend", "iptables-legacy", text=TPROXY, prefix=inside, env=env)
        assert result.code == 3, result.err
        assert "lock" in result.err
        assert snapshot(namespace) == before
        # When meshnet enters another namespace, the tools get a lock specific to that namespace.
        entering = meshnet(
            "apply", "-", "--backend", "iptables-legacy", "--netns", netns_name(namespace), text=TPROXY, env=env
        )
        assert entering.code == 0, entering.err


INVALID_SPEC = """\
apiVersion: meshnet/v1
kind: Interception
inbound:
  port: 65536
  ports: [http, "80-70"]
  excludeSources: [010.0.0.1, 10.0.0.5/24]
outbund: {mode: none}
interfaces: {exclude: ["a/b"]}
"""


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_invalid_spec(command: str, namespace: Namespace, tmp_path: Path) -> None:
    """All problems are reported with line numbers, before the namespace is opened."""
    path = tmp_path / "wrong.yaml"
    path.write_text(INVALID_SPEC)
    before = snapshot(namespace)
    result = meshnet(command, str(path), "--netns", netns_name(namespace))
    assert result.code == 2 and result.out == ""
    lines = sorted(int(line.split(":")[1]) for line in result.err_lines if line.startswith(f"{path}:"))
    assert lines == [4, 5, 5, 6, 6, 7, 8], result.err
    assert "outbound" in result.err
    assert snapshot(namespace) == before
    from_stdin = meshnet(command, "-", "--netns", netns_name(namespace), "-o", "json", text=INVALID_SPEC)
    assert from_stdin.code == 2
    assert from_stdin.data["error"]["kind"] == "spec"
    assert all(line.startswith("<stdin>:") for line in from_stdin.err_lines)


@pytest.mark.slow
@pytest.mark.parametrize(
    "args",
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
def test_wrong_usage(args: tuple[str, ...]) -> None:
    result = meshnet(*args, text=TPROXY)
    assert result.code == 2 and result.out == "" and result.err


@pytest.mark.slow
def test_rules_in_the_other_variant_are_removed(namespace: Namespace, pod_file: str) -> None:
    """After applying with legacy and then with nft, only the nft rules remain, and a notice says so."""
    netns_args = ("--netns", netns_name(namespace), "-o", "json")
    before = snapshot(namespace)
    assert meshnet("apply", pod_file, *netns_args, "--backend", "iptables-legacy").code == 0
    moved = meshnet("apply", pod_file, *netns_args, "--backend", "iptables-nft")
    assert moved.code == 0 and any("iptables-legacy" in notice for notice in moved.data["notices"])
    assert "MESHNET" not in run(namespace, "iptables-legacy-save")
    assert meshnet("remove", *netns_args).code == 0
    assert snapshot(namespace) == before
