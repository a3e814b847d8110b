from __future__ import annotations

from meshnet.diagnosis.finding import Diagnosis, Finding, RuleLocation, with_command_prefix
from meshnet.model.value import replace

LOCATION = RuleLocation(4, "nat", "A", 2, "-j DROP", location="pod.yaml:3")
SHADOWED = Finding(
    "shadowed",
    4,
    "no packet reaches it",
    ("a reason",),
    "delete it",
    LOCATION,
    (RuleLocation(4, "nat", "A", 1, "-j DROP"),),
    severity="note",
)


def test_a_finding_as_text() -> None:
    assert str(LOCATION) == "rule 2 of nat A"
    assert str(SHADOWED).splitlines() == [
        "note (IPv4): no packet reaches it [shadowed]",
        "   nat A:2  -j DROP  (pod.yaml:3)",
        "   a reason",
        "     nat A:1  -j DROP",
        "   fix: delete it",
    ]


def test_diagnosis_hides_notes_unless_verbose() -> None:
    loop = replace(SHADOWED, kind="loop", severity="error")
    broken, untidy, healthy = (Diagnosis("saved", findings) for findings in ((loop, SHADOWED), (SHADOWED,), ()))
    assert list(broken) == [loop, SHADOWED] and not broken.healthy
    assert healthy.healthy and untidy.healthy
    assert str(healthy) == "no problem found"
    assert str(broken).startswith("error (IPv4)") and str(broken).endswith("1 harmless finding hidden (use -v to show)")
    assert "note (IPv4)" not in str(untidy) and "note (IPv4)" in untidy.text(verbose=True)


def test_commands_get_namespace_prefix() -> None:
    finding = replace(SHADOWED, fix="iptables -t nat -D OUTPUT 1; ip -6 rule add fwmark 1, or skip rule 2")
    assert with_command_prefix(finding, "nsenter -t 5 -n ").fix == (
        "nsenter -t 5 -n iptables -t nat -D OUTPUT 1; nsenter -t 5 -n ip -6 rule add fwmark 1, or skip rule 2"
    )


def test_control_characters_are_escaped() -> None:
    assert "\x1b" not in str(replace(SHADOWED, summary="\x1b[2J", fix="\x1b]0;x"))


def test_conntrack_limit_is_set_on_the_node() -> None:
    finding = replace(SHADOWED, fix="sysctl -w net.netfilter.nf_conntrack_max=2000 on the node")
    assert with_command_prefix(finding, "nsenter -t 5 -n ") == finding
