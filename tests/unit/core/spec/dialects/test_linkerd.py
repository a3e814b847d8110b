from __future__ import annotations

import pytest

from meshnet.core.model.errors import SpecError
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import Spec
from meshnet.core.spec.dialects.linkerd import FLAGS_BY_NAME, translate
from tests.built_specs import find_problems

REQUIRED_FLAGS = "--incoming-proxy-port 4143 --outgoing-proxy-port 4140 --proxy-uid 2102"


def build_spec(line: str) -> Spec:
    result = translate(line.split()).spec
    assert find_problems(result) == []
    return result


def error_lines(line: str) -> list[str]:
    with pytest.raises(SpecError) as caught:
        translate(line.split())
    return caught.value.lines()


def ports(*entries: int | tuple[int, int]) -> tuple[PortRange, ...]:
    return tuple(PortRange(*entry) if isinstance(entry, tuple) else PortRange(entry, entry) for entry in entries)


def test_the_flags_of_an_injected_pod() -> None:
    result = translate(
        [
            *f"--ipv6=false {REQUIRED_FLAGS} --inbound-ports-to-ignore 4190,4191,4567,4568".split(),
            "--outbound-ports-to-ignore",
            "4567-4568, 25",
        ]
    )
    spec = result.spec
    assert result.ignored == ()
    assert (spec.name, spec.profile, spec.families) == ("linkerd", "meshnet", (4,))
    assert (spec.sidecar.uids, spec.sidecar.gids) == ((2102,), ())
    assert (spec.inbound.mode, spec.inbound.port, spec.inbound.ports) == ("redirect", PortRange(4143, 4143), "*")
    assert spec.inbound.exclude_ports == ports(4190, 4191, 4567, 4568)
    assert (spec.inbound.tunnel_port, spec.inbound.original_source, spec.inbound.own_pod) == (None, False, False)
    assert (spec.outbound.port, spec.outbound.cidrs) == (4140, "*")
    assert spec.outbound.exclude_ports == ports((4567, 4568), 25)
    assert (spec.dns.capture, spec.drop_invalid) == ("off", False)


@pytest.mark.parametrize(
    "line", ["-p 4143 -o 4140 -u 2102", "-p4143 -o=4140 -u=2102", "-wp 4143 -o4140 -u2102 -w=false"]
)
def test_short_flags(line: str) -> None:
    spec = build_spec(line)
    assert (spec.inbound.port.first, spec.outbound.port, spec.sidecar.uids) == (4143, 4140, (2102,))


def test_repeated_flags_override_scalars_and_extend_lists() -> None:
    spec = build_spec(
        f"{REQUIRED_FLAGS} -u 5 -g 6 -r 80 --ports-to-redirect=443,80 --subnets-to-ignore 10.0.0.1/8,::/64"
    )
    assert (spec.sidecar.uids, spec.sidecar.gids, spec.inbound.ports) == ((5,), (6,), ports(80, 443))
    assert [str(cidr) for cidr in spec.inbound.exclude_sources] == ["10.0.0.0/8", "::/64"]
    assert spec.outbound.exclude_cidrs == ()


@pytest.mark.parametrize(("line", "families"), [("", "auto"), ("--ipv6", (4, 6)), ("--ipv6=0", (4,))])
def test_families(line: str, families: object) -> None:
    assert build_spec(f"{REQUIRED_FLAGS} {line}").families == families


def test_ignored_flags() -> None:
    ignored_flags = (
        "--simulate -w --log-level debug --log-format=json --firewall-bin-path iptables-nft --iptables-mode nft"
    )
    line = f"{REQUIRED_FLAGS} {ignored_flags}"
    assert translate(line.split()).ignored == (
        "--simulate",
        "--use-wait-flag",
        "--log-level",
        "--log-format",
        "--firewall-bin-path",
        "--iptables-mode",
    )


def test_all_problems_are_reported() -> None:
    lines = error_lines(
        "--incomming-proxy-port 4143 -o http --proxy-uid root --inbound-ports-to-ignore 5-4,,7 --netns /proc/5/ns/net "
        "--timeout-close-wait-secs 7200 --subnets-to-ignore 10.0.0.0/40 -x --ipv6=perhaps stray --log-level"
    )
    prefixes = (
        "--incomming-proxy-port: unknown flag: did you mean --incoming-proxy-port?",
        "--incoming-proxy-port (-p): missing",
        "--outgoing-proxy-port (-o): invalid port (http)",
        "--proxy-uid (-u): invalid id (root)",
        "--inbound-ports-to-ignore: invalid range (5-4)",
        "--inbound-ports-to-ignore: invalid port ()",
        "--netns: not supported as a Linkerd flag (/proc/5/ns/net): move --netns before",
        "--timeout-close-wait-secs: only 0 to 3709 is supported, got 7200",
        "--subnets-to-ignore: invalid prefix length (10.0.0.0/40)",
        "-x: unknown flag",
        "--ipv6: invalid boolean (perhaps)",
        "stray: unexpected argument",
        "--log-level: missing value",
    )
    assert len(lines) == len(prefixes), lines
    for prefix in prefixes:
        assert any(line.startswith(prefix) for line in lines), (prefix, lines)


@pytest.mark.parametrize("uid", ["", "-u 0", "-u -1"])
def test_uid_or_gid_is_required(uid: str) -> None:
    (line,) = error_lines(f"-p 4143 -o 4140 {uid}")
    assert line.startswith("--proxy-uid (-u), --proxy-gid (-g): a uid, gid or mark is required")
    assert build_spec(f"-p 4143 -o 4140 {uid} -g 7").sidecar.gids == (7,)


def test_conflicts_name_the_flags() -> None:
    assert error_lines("-p 4143 -o 4143 -u 5") == [
        "--outgoing-proxy-port (-o): port 4143 is already used by inbound.port: use a different port"
    ]
    (line,) = error_lines(f"{REQUIRED_FLAGS} --ipv6=false --subnets-to-ignore fd00::/8")
    assert line.startswith("--subnets-to-ignore: fd00::/8 is IPv6")


@pytest.mark.parametrize("seconds", [0, 3600, 3709])
def test_a_close_wait_timeout_that_meshnet_covers_is_accepted(seconds: int) -> None:
    assert build_spec(f"{REQUIRED_FLAGS} --timeout-close-wait-secs {seconds}") == build_spec(REQUIRED_FLAGS)


def test_no_two_flags_share_a_name() -> None:
    assert len(FLAGS_BY_NAME) == 18
