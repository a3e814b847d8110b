"""The Python API, with fake namespaces. docs/guides/python.md is tested against a real kernel."""

from __future__ import annotations

import io
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import meshnet
from meshnet.api import diagnose, inspection, probes
from meshnet.core.kernel.netfilter import detect
from meshnet.core.kernel.netfilter.detect import FamilyState, VariantState
from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.model.errors import UnsupportedError
from meshnet.core.model.names import NFT_TABLE_COMMENT
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.diagnosis.observe import loaded_rules as observing
from meshnet.host import user_files
from meshnet.probe import trace as tracing
from meshnet.probe.trace import MatchedRule
from tests.running import run_command
from tests.unit.cli.invocation import HEAD
from tests.unit.cli.namespaces import FakeNamespace
from tests.unit.core.kernel.fake_nft import fake_tables
from tests.unit.simulate.pods import CLIENT, POD, host, table

if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.core.kernel.netfilter.xtables import Variant
    from meshnet.core.model.cidr import Family
    from meshnet.core.rules.ruleset import RuleSet
    from tests.unit.core.kernel.fake_nft import Tables


VARIANTS: tuple[Variant, ...] = ("nft", "legacy")
FAMILIES: tuple[Family, ...] = (4, 6)
RULES = {4: table("nat", "-A PREROUTING -p tcp -j REDIRECT --to-ports 15006"), 6: ""}
REDIRECT_RULE = MatchedRule("nat", "PREROUTING", 1, "redirect", 0, "-p tcp -j REDIRECT --to-ports 15006")
DROP_RULE = MatchedRule("filter", "INPUT", 1, "drop", None)
PACKET = meshnet.Packet(src=CLIENT, dst=POD)


class FakePod(FakeNamespace):
    """A fake namespace with fixed rules and a fixed kernel trace."""

    device = inode = 0  # no store has this name

    def __init__(self) -> None:
        super().__init__()
        self.ref = namespace_ref("pod")
        self.saved: dict[str, dict[int, str]] = {"nft": RULES, "legacy": {4: "", 6: ""}}
        self.real: tuple[MatchedRule, ...] = (REDIRECT_RULE,)
        self.tables: Tables = {}
        self.watch_args: list[Any] = []
        self.sockets = (ListeningSocket("tcp", 4, None, 15006),)

    def inspect_iptables(self, while_waiting) -> tuple[FamilyState, ...]:
        while_waiting()
        assert self.inside
        return tuple(
            FamilyState(family, tuple(VariantState(name, True, text=self.saved[name][family]) for name in VARIANTS))
            for family in FAMILIES
        )

    def watch_packets(
        self, _: object, family: int, nft_filter: str, rules: RuleSet, rule_numbers: object, on_lost: object
    ) -> Iterator[tuple[Any, ...]]:
        assert (rule_numbers, rules.family) == ({}, family)
        self.watch_args += [family, nft_filter]
        yield from ((REDIRECT_RULE,), ())


@pytest.fixture
def pod(monkeypatch: pytest.MonkeyPatch) -> FakePod:
    fake = FakePod()
    for module in (inspection, probes):
        monkeypatch.setattr(module, "require_capabilities", lambda *_: None)
        monkeypatch.setattr(module, "open_namespace", fake.open)
    monkeypatch.setattr("meshnet.probe.pod_ids.open_owner", lambda _: None)
    monkeypatch.setattr(detect, "inspect_iptables", fake.inspect_iptables)
    fake.tables = fake_tables(monkeypatch)
    monkeypatch.setattr(observing, "read_network_config", lambda _: host())
    monkeypatch.setattr(tracing, "send_and_trace", lambda *_: fake.real)
    monkeypatch.setattr(tracing, "matched_rules", lambda events, _: events)
    monkeypatch.setattr(tracing, "watch_packets", fake.watch_packets)
    for module in (diagnose, probes):
        monkeypatch.setattr(module, "listening_sockets", lambda _: fake.sockets)
    return fake


def test_real_path_matches_the_prediction(pod: FakePod) -> None:
    result = meshnet.trace(PACKET, netns="pod")
    (line,) = (line for line in str(result).splitlines() if "REDIRECT" in line)
    assert result.agree and result.result == "inbound-proxy"
    assert line.split()[:6] == ["nat", "PREROUTING:1", "0x0", "nat", "PREROUTING:1", "0x0"]
    assert str(result).splitlines()[-2:] == [
        "the real path matches the prediction",
        "the listener is an unknown process on *:15006; no answer was observed",
    ]
    assert 32768 <= result.flow.source_port <= 60999


def test_nothing_listens(pod: FakePod) -> None:
    pod.sockets = (ListeningSocket("tcp", 4, None, 15016),)
    result = meshnet.trace(PACKET, netns="pod")
    assert (result.agree, result.refused_port, result.listener) == (True, 15006, "")


@pytest.mark.parametrize("real", [(), (DROP_RULE,), (REDIRECT_RULE, DROP_RULE)])
def test_real_path_differs_from_the_prediction(pod: FakePod, real: tuple[MatchedRule, ...]) -> None:
    pod.real = real
    result = meshnet.trace(PACKET, netns="pod")
    assert (result.agree, len(result.predicted), result.real) == (False, 1, real)
    assert "THE REAL PATH DIFFERS FROM THE PREDICTION" in str(result)


def test_unknown_mark_is_shown_as_a_question_mark(pod: FakePod) -> None:
    pod.real = (REDIRECT_RULE, DROP_RULE)
    (line,) = (line for line in str(meshnet.trace(PACKET, netns="pod")).splitlines() if "INPUT:1" in line)
    assert line.split() == ["-", "filter", "INPUT:1", "?"]


def test_no_rule_matches(pod: FakePod) -> None:
    pod.saved, pod.real = {"nft": {4: "", 6: ""}, "legacy": {4: "", 6: ""}}, ()
    result = meshnet.trace(PACKET, netns="pod")
    assert result.agree and "no rule matched" in str(result)


def test_the_peer_is_opened_and_closed_again(pod: FakePod, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshnet.probe.trace.peer_mac", lambda *_: "02:00:00:00:00:01")  # it reads real interfaces
    meshnet.trace(PACKET, netns="pod", peer="client")
    assert pod.opened == [namespace_ref("pod"), namespace_ref("client")]
    assert pod.closed == 2


@pytest.mark.parametrize("family", [4, 6])
def test_watch_rejects_rules_in_both_iptables_variants(pod: FakePod, family: int) -> None:
    nat_rules = table("nat", "-A OUTPUT -j ACCEPT")
    pod.saved = {name: {4: "", 6: "", family: nat_rules} for name in ("nft", "legacy")}
    with pytest.raises(UnsupportedError, match=f"iptables-nft and iptables-legacy have active IPv{family}"):
        next(meshnet.watch(netns="pod"))
    notes = meshnet.explain(netns="pod").notes
    assert notes, "explain picks one variant and adds a note"


def test_watch_rejects_nftables_combined_with_legacy_rules(pod: FakePod) -> None:
    pod.tables["meshnet"] = (NFT_TABLE_COMMENT, "table inet meshnet {\n}\n")
    meshnet.trace(PACKET, netns="pod")
    pod.saved = {"nft": {4: "", 6: ""}, "legacy": RULES}
    with pytest.raises(UnsupportedError, match="both iptables-legacy and nftables"):
        next(meshnet.watch(netns="pod"))


def test_unreadable_table_is_reported(pod: FakePod) -> None:
    pod.tables["firewall"] = ("", "")
    assert meshnet.trace(PACKET, netns="pod").notes == ("table inet firewall: nft cannot list this table",)


def test_untraceable_packets_and_filters_are_rejected(pod: FakePod) -> None:
    for packet in (meshnet.Packet(proto="icmp"), meshnet.Packet(state="ESTABLISHED")):
        with pytest.raises(meshnet.UsageError, match="first packet of a TCP or UDP connection"):
            meshnet.trace(packet, netns="pod")
    for nft_filter in ("tcp dport 80; flush ruleset", "tcp dport { 80 }", 'iifname "a"', "a\nb"):
        with pytest.raises(meshnet.UsageError, match="invalid filter"):
            meshnet.watch(nft_filter, netns="pod")
    assert pod.opened == []


def test_live_packets(pod: FakePod) -> None:
    assert list(meshnet.watch("tcp dport 80", family=6, netns="pod")) == [(REDIRECT_RULE,), ()]
    assert pod.watch_args == [6, "tcp dport 80"] and pod.closed == 1


def test_a_namespace_is_explained_with_its_own_addresses(pod: FakePod) -> None:
    result = meshnet.explain(packet=meshnet.Packet(src=CLIENT), netns="pod")
    assert (result.result, result.rules, str(result.flow.destination)) == (
        "inbound-proxy",
        "pod",
        str(PACKET.flow(host()).destination),
    )
    for overrides in ({"addresses": ("10.0.0.1",)}, {"route_localnet": True}, {"policy_route": False}):
        settings: Any = overrides
        with pytest.raises(meshnet.UsageError, match="for a live namespace: meshnet reads the actual values"):
            meshnet.explain(netns="pod", pod=meshnet.PodSettings(**settings))
    with pytest.raises(meshnet.UsageError, match="both a file and a namespace"):
        meshnet.explain(meshnet.Spec(), netns="pod")


@pytest.mark.slow
def test_compare_ignores_how_rules_are_written(tmp_path: Path) -> None:
    spec = meshnet.Spec(families=(4,))
    saved = tmp_path / "saved.txt"
    saved.write_text("".join(step.text for step in meshnet.compile(spec).steps if step.tool == "restore"))
    assert meshnet.compare(spec, saved).equal and not meshnet.compare(
        spec, meshnet.Spec(families=(4,), enrol="any-segment")
    )


class FakeStdin:
    def __init__(self, content: bytes) -> None:
        self.buffer = io.BytesIO(content)


def test_a_spec_from_standard_input(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", FakeStdin(f"{HEAD}name: piped\n".encode()))
    assert meshnet.load("-").name == "piped"


@pytest.mark.parametrize(
    ("content", "message"), [(b"name: \xff\n", "not UTF-8"), (b"#" * 100, "larger than"), (b"\x7fELF\0", "is not text")]
)
def test_non_text_file_is_rejected(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, content: bytes, message: str
) -> None:
    monkeypatch.setattr(user_files, "MAX_FILE_BYTES", 99)
    (tmp_path / "pod.yaml").write_bytes(content)
    with pytest.raises(meshnet.UsageError, match=message):
        meshnet.load(tmp_path / "pod.yaml")
    with pytest.raises(meshnet.UsageError, match="cannot read"):
        meshnet.load(tmp_path)


@pytest.mark.slow
def test_exports_are_imported_lazily() -> None:
    script = (
        "import sys; import meshnet; assert 'meshnet.api' not in sys.modules\n"
        "assert all(getattr(meshnet, name) for name in meshnet.__all__) and 'load' in dir(meshnet)\n"
        "try: meshnet.nothing\n"
        "except AttributeError as error: print(error)\n"
    )
    process = run_command((sys.executable, "-c", script), check=True)
    assert process.stdout == "module 'meshnet' has no attribute 'nothing'\n"


@pytest.mark.slow
def test_type_checkers_see_the_signatures(tmp_path: Path) -> None:
    (tmp_path / "use.py").write_text(
        "import meshnet\n"
        'spec = meshnet.load("pod.yaml")\n'
        'for finding in meshnet.doctor(netns="pod"):\n'
        "    reveal_type(finding.summary)\n"
        "reveal_type(meshnet.apply(spec, netns='pod').differences)\n"
        "meshnet.apply(spec, pid='x')\n"
        "meshnet.nothing\n"
    )
    argv = (sys.executable, "-m", "mypy", "--strict", "--no-incremental", "--cache-dir", str(tmp_path), "use.py")
    output = run_command(argv, cwd=tmp_path, timeout=280).stdout
    assert 'Revealed type is "str"' in output and "Difference" in output
    assert 'Argument "pid" to "apply" has incompatible type "str"' in output
    assert 'Module has no attribute "nothing"' in output and "Found 2 errors" in output, output
