from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import SpecError
from meshnet.core.model.marks import FULL_MASK
from meshnet.core.model.names import MARK_MASK
from meshnet.core.model.ports import PortRange
from meshnet.core.model.spec import Dns, Inbound, Interfaces, Outbound, Sidecar, Spec
from meshnet.core.spec.check import find_conflicts
from meshnet.core.spec.dialects.istio import OPTION_BY_FIELD, SHORT_LIST, IdLookup, is_dual_stack, spec_from_options
from meshnet.core.spec.dialects.istio_options import RULE_OPTIONS, OptionValue
from meshnet.core.spec.dump import to_yaml
from meshnet.core.spec.fields import SPEC
from meshnet.core.spec.load import load_text

LABELS = {option.name: option.label for option in RULE_OPTIONS}
LONG_NAME_BY_SHORT = {option.short: option.name for option in RULE_OPTIONS if option.short}
ID_LOOKUP = IdLookup({"istio-proxy": 1500, "envoy": 1600}.get, {"java": 203, "istio-proxy": 1501}.get)


def option_values(options: dict[str, str]) -> dict[str, OptionValue]:
    by_long_name = {LONG_NAME_BY_SHORT.get(name, name.replace("_", "-")): text for name, text in options.items()}
    return {name: OptionValue(text, LABELS[name]) for name, text in by_long_name.items()}


def build_spec(id_lookup: IdLookup = ID_LOOKUP, profile: Any = "istio", families: Any = "auto", **options: str) -> Spec:
    return spec_from_options(option_values(options), profile=profile, families=families, id_lookup=id_lookup)


def error_lines(profile: Any = "istio", **options: str) -> list[str]:
    with pytest.raises(SpecError) as caught:
        build_spec(profile=profile, **options)
    return caught.value.lines()


def ports(*numbers: int) -> tuple[PortRange, ...]:
    return tuple(PortRange(number, number) for number in numbers)


def cidrs(*texts: str) -> tuple[Any, ...]:
    return tuple(map(parse_cidr, texts))


def test_defaults_intercept_nothing() -> None:
    spec = build_spec(IdLookup())
    assert (spec.inbound.ports, spec.outbound.cidrs, spec.dns.capture) == ((), (), "off")
    assert (spec.inbound.mode, spec.inbound.port, spec.inbound.tunnel_port) == (
        "redirect",
        PortRange(15006, 15006),
        15008,
    )
    assert (spec.outbound.port, spec.outbound.groups) == (15001, "*")
    assert spec.sidecar == Sidecar((1337,), (1337,))
    assert spec.inbound.exclude_ports == ()
    assert (spec.marks.inbound, spec.marks.outbound, spec.marks.mask, spec.routing.table) == (
        1337,
        1338,
        FULL_MASK,
        133,
    )
    assert spec.profile == "istio"


@pytest.mark.parametrize(
    ("options", "section", "expected"),
    [
        ({"p": "1"}, "outbound", {"port": 1}),
        ({"p": ""}, "outbound", {"port": 15001}),
        ({"z": "2"}, "inbound", {"port": PortRange(2, 2)}),
        ({"e": "3"}, "inbound", {"tunnel_port": 3}),
        ({"b": "*"}, "inbound", {"ports": "*"}),
        ({"b": " * "}, "inbound", {"ports": "*"}),
        ({"b": ""}, "inbound", {"ports": ()}),
        ({"b": ","}, "inbound", {"ports": ()}),
        ({"b": "80, 90,"}, "inbound", {"ports": ports(80, 90)}),
        ({"b": ",80,,90"}, "inbound", {"ports": ports(80, 90)}),
        ({"b": "80,80"}, "inbound", {"ports": ports(80)}),
        ({"b": "9000:9100,1-2"}, "inbound", {"ports": (PortRange(9000, 9100), PortRange(1, 2))}),
        ({"d": "15090,15021"}, "inbound", {"exclude_ports": ports(15090, 15021)}),
        ({"m": "REDIRECT"}, "inbound", {"mode": "redirect", "original_source": False}),
        ({"m": "TPROXY"}, "inbound", {"mode": "tproxy", "original_source": True}),
        ({"m": "tproxy"}, "inbound", {"mode": "tproxy"}),
        ({"m": "NONE"}, "inbound", {"mode": "none"}),
        ({"m": ""}, "inbound", {"mode": "redirect"}),
        ({"i": "*"}, "outbound", {"cidrs": "*"}),
        ({"i": "10.0.0.0/8,2001:db8::/32"}, "outbound", {"cidrs": cidrs("10.0.0.0/8", "2001:db8::/32")}),
        ({"i": "10.1.2.3/8,10.9.9.9"}, "outbound", {"cidrs": cidrs("10.0.0.0/8", "10.9.9.9/32")}),
        ({"x": "10.0.0.0/8"}, "outbound", {"exclude_cidrs": cidrs("10.0.0.0/8")}),
        ({"q": "3306"}, "outbound", {"ports": ports(3306)}),
        ({"o": "3306,27017"}, "outbound", {"exclude_ports": ports(3306, 27017)}),
        ({"k": "vm0,vm+"}, "interfaces", {"guest": ("vm0", "vm+")}),
        ({"c": "eth1"}, "interfaces", {"exclude": ("eth1",)}),
        ({"t": "2000"}, "marks", {"inbound": 2000, "mask": FULL_MASK}),
        ({"t": "0x7d0"}, "marks", {"inbound": 2000}),
        ({"r": "200"}, "routing", {"table": 200}),
        ({"u": "0,7"}, "sidecar", {"uids": (0, 7), "gids": (0, 7)}),
        ({"u": "0", "g": "9"}, "sidecar", {"uids": (0,), "gids": (9,)}),
        ({"g": "9"}, "sidecar", {"uids": (1500,), "gids": (9,)}),
        ({"u": "envoy", "g": "java"}, "sidecar", {"uids": (1600,), "gids": (203,)}),
        ({"envoy_user": "envoy"}, "sidecar", {"uids": (1600,), "gids": (1600,)}),
        ({"envoy_user": "no-such-user"}, "sidecar", {"uids": (1337,)}),
        ({"envoy_user": "envoy", "u": "5"}, "sidecar", {"uids": (5,)}),
        ({"redirect_dns": "true"}, "dns", {"capture": "resolvers"}),
        ({"redirect_dns": "true", "capture_all_dns": "true"}, "dns", {"capture": "all"}),
        ({"capture_all_dns": "true"}, "dns", {"capture": "off"}),
        ({"redirect_dns": "false"}, "dns", {"capture": "off"}),
        ({"istio_outbound_owner_groups": "*"}, "outbound", {"groups": "*"}),
        ({"istio_outbound_owner_groups": ""}, "outbound", {"groups": ()}),
        ({"istio_outbound_owner_groups": "java,7"}, "outbound", {"groups": (203, 7)}),
        ({"istio_outbound_owner_groups_exclude": "java"}, "outbound", {"exclude_groups": (203,)}),
        (
            {"istio_outbound_ipv4_loopback_cidr": "127.0.0.1/8"},
            "outbound",
            {"loopback_cidr": parse_cidr("127.0.0.0/8")},
        ),
    ],
    ids=str,
)
def test_option_sets_spec_field(options: dict[str, str], section: str, expected: dict[str, Any]) -> None:
    actual = getattr(build_spec(**options), section)
    assert {name: getattr(actual, name) for name in expected} == expected


def test_drop_invalid() -> None:
    assert build_spec(drop_invalid="true").drop_invalid
    assert not build_spec().drop_invalid


def test_dual_stack_only_applies_if_families_is_auto() -> None:
    """Explicit families take precedence, because they were detected in the namespace."""
    assert build_spec(dual_stack="true").families == (4, 6)
    assert build_spec(dual_stack="true", families=(4,)).families == (4,)
    assert build_spec(dual_stack="true", profile="meshnet").families == "auto"
    assert build_spec(families=(4, 6)).families == (4, 6)
    assert is_dual_stack(option_values({"dual_stack": "1"}))
    assert not is_dual_stack(option_values({"dual_stack": "false"}))
    assert not is_dual_stack({})


def test_lists_may_mix_families() -> None:
    """Mesh-wide lists contain CIDRs of both families, and an IPv4-only pod must accept them."""
    spec = build_spec(i="10.0.0.0/8,fd00::/8", x="10.9.0.0/16,fd09::/16", families=(4,))
    assert len(spec.outbound.cidrs) == len(spec.outbound.exclude_cidrs) == 2


def test_meshnet_profile() -> None:
    spec = build_spec(profile="meshnet", b="*", t="0x111")
    assert (spec.profile, spec.marks.inbound, spec.marks.mask) == ("meshnet", 0x111, MARK_MASK)
    assert build_spec(profile="meshnet", t="0x10000").marks.mask == FULL_MASK
    pruned = build_spec(profile="meshnet", i="10.0.0.0/8,127.0.0.1/32,::1,10.1.0.0/16", x="10.1.0.0/16")
    assert pruned.outbound.cidrs == cidrs("10.0.0.0/8")
    assert len(build_spec(i="10.0.0.0/8,127.0.0.1/32,::1", x="10.0.0.0/8").outbound.cidrs) == 3


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ({"b": "http"}, "--istio-inbound-ports (-b, ISTIO_INBOUND_PORTS): invalid port (http): "),
        ({"b": "80,*"}, "--istio-inbound-ports (-b, ISTIO_INBOUND_PORTS): invalid port (*): "),
        ({"b": "0:5"}, "--istio-inbound-ports (-b, ISTIO_INBOUND_PORTS): port out of range (0"),
        ({"d": "*"}, "--istio-local-exclude-ports (-d, ISTIO_LOCAL_EXCLUDE_PORTS): invalid port (*): "),
        ({"p": "65536"}, "--envoy-port (-p, ENVOY_PORT): port out of range (65536): "),
        (
            {"m": "BRIDGE"},
            "--istio-inbound-interception-mode (-m, ISTIO_INBOUND_INTERCEPTION_MODE): invalid mode (BRIDGE)",
        ),
        ({"i": "10.0.0.0/33"}, "--istio-service-cidr (-i, ISTIO_SERVICE_CIDR): invalid prefix length (10.0.0.0/33): "),
        ({"i": "*,10.0.0.0/8"}, "--istio-service-cidr (-i, ISTIO_SERVICE_CIDR): '*' is not allowed in this list: "),
        (
            {"x": "*"},
            "--istio-service-exclude-cidr (-x, ISTIO_SERVICE_EXCLUDE_CIDR): '*' is not allowed in this list: ",
        ),
        ({"x": "example.org"}, "--istio-service-exclude-cidr (-x, ISTIO_SERVICE_EXCLUDE_CIDR): invalid IPv4 address"),
        ({"u": "no-such-user"}, "--proxy-uid (-u, PROXY_UID): unknown user (no-such-user): "),
        ({"u": "4294967295"}, "--proxy-uid (-u, PROXY_UID): id out of range (4294967295): "),
        ({"g": "-1"}, "--proxy-gid (-g, PROXY_GID): unknown group (-1): "),
        ({"t": "0"}, "--istio-inbound-tproxy-mark (-t, ISTIO_INBOUND_TPROXY_MARK): mark out of range (0): "),
        (
            {"t": "1338", "m": "TPROXY", "b": "*"},
            "--istio-inbound-tproxy-mark (-t, ISTIO_INBOUND_TPROXY_MARK): mark 0x53a is the same as marks.inbound",
        ),
        (
            {"r": "254"},
            "--istio-inbound-tproxy-route-table (-r, ISTIO_INBOUND_TPROXY_ROUTE_TABLE): 254 is reserved",
        ),
        ({"k": "lo"}, "--kube-virt-interfaces (-k, KUBE_VIRT_INTERFACES): name matches the loopback interface (lo): "),
        (
            {"p": "15006", "b": "*", "i": "*"},
            "--envoy-port (-p, ENVOY_PORT): port 15006 is already used by inbound.port: ",
        ),
        ({"redirect_dns": "yes"}, "--redirect-dns (REDIRECT_DNS, ISTIO_META_DNS_CAPTURE): invalid boolean (yes): "),
        (
            {"istio_outbound_owner_groups": "x"},
            "--istio-outbound-owner-groups (ISTIO_OUTBOUND_OWNER_GROUPS): unknown",
        ),
        (
            {"istio_outbound_owner_groups": ",".join(map(str, range(65)))},
            "--istio-outbound-owner-groups (ISTIO_OUTBOUND_OWNER_GROUPS): too many entries (65): the limit is 64",
        ),
        (
            {"istio_outbound_ipv4_loopback_cidr": "10.0.0.0/8"},
            "--istio-outbound-ipv4-loopback-cidr (ISTIO_OUTBOUND_IPV4_LOOPBACK_CIDR): not a loopback CIDR",
        ),
    ],
    ids=str,
)
def test_errors_name_the_flag_variable_and_value(options: dict[str, str], line: str) -> None:
    (error,) = error_lines(**options)
    assert error.startswith(line)


def test_all_problems_are_reported() -> None:
    assert len(error_lines(b="http,https", p="x", i="1.2.3", u="who")) == 5


numbers = st.sampled_from(("0", "1", "53", "80", "15001", "15006", "15008", "65535", "65536", "1337", "1338", "x"))
items = st.one_of(
    numbers,
    st.sampled_from(("*", "", " ", "80:90", "90-80", "eth0", "vm+", "lo", "10.0.0.0/8", "127.0.0.0/8", "127.0.0.1/32")),
    st.sampled_from(("::1", "::/0", "0.0.0.0/0", "fd00::/8", "fd00::1/8", "java", "true", "false", "TPROXY", "NONE")),
)
texts = st.one_of(items, st.lists(items, max_size=5).map(",".join), st.text(max_size=12))
valid_options = st.fixed_dictionaries(
    {},
    optional={
        "p": st.sampled_from(("15001", "1", "")),
        "z": st.sampled_from(("15006", "2")),
        "e": st.sampled_from(("15008", "3", "")),
        "u": st.sampled_from(("0", "1337", "1,2", "envoy")),
        "g": st.sampled_from(("0", "1337", "3,4", "java")),
        "m": st.sampled_from(("REDIRECT", "TPROXY", "NONE", "")),
        "b": st.sampled_from(("*", "", "80", "80,9000:9100")),
        "d": st.sampled_from(("", "15090,15021", "80")),
        "i": st.sampled_from(("*", "", "10.0.0.0/8", "fd00::1/8,127.0.0.1/32", "::1,10.0.0.0/8", "0.0.0.0/0")),
        "x": st.sampled_from(("", "10.0.0.0/8", "fd00::/8,10.0.0.0/8", "127.0.0.1/32")),
        "q": st.sampled_from(("", "3306", "1:65535")),
        "o": st.sampled_from(("", "3306", "53")),
        "k": st.sampled_from(("", "vm0", "vm0,vm+")),
        "c": st.sampled_from(("", "eth1", "eth1,net+")),
        "t": st.sampled_from(("1337", "0x111", "4294967295", "0x80000000")),
        "r": st.sampled_from(("133", "200", "4294967295")),
        "redirect_dns": st.sampled_from(("true", "false")),
        "capture_all_dns": st.sampled_from(("true", "0")),
        "drop_invalid": st.sampled_from(("true", "f")),
        "dual_stack": st.sampled_from(("true", "F")),
        "istio_outbound_owner_groups": st.sampled_from(("*", "", "java,7")),
        "istio_outbound_owner_groups_exclude": st.sampled_from(("", "java", "7,8")),
        "istio_outbound_ipv4_loopback_cidr": st.sampled_from(("127.0.0.1/32", "127.0.0.1/8", "")),
        "envoy_user": st.sampled_from(("envoy", "who", "")),
    },
)
profiles = st.sampled_from(("istio", "meshnet"))
families = st.sampled_from(("auto", (4,), (4, 6)))


def assert_valid(spec: Spec) -> None:
    assert find_conflicts(spec) == []
    assert load_text(to_yaml(spec), "s.yaml") == spec


@given(valid_options, profiles, families)
def test_combinations_of_valid_options(options: dict[str, str], profile: Any, spec_families: Any) -> None:
    """Each option is valid by itself, but some combinations conflict, such as two listeners on one port."""
    try:
        spec = build_spec(profile=profile, families=spec_families, **options)
    except SpecError as error:
        assert all(line.startswith("--") for line in error.lines()), error.lines()
    else:
        assert_valid(spec)


@given(
    st.dictionaries(st.sampled_from([option.name for option in RULE_OPTIONS]), texts, max_size=6), profiles, families
)
def test_random_options_never_crash(options: dict[str, str], profile: Any, spec_families: Any) -> None:
    try:
        spec = build_spec(
            profile=profile, families=spec_families, **{name.replace("-", "_"): text for name, text in options.items()}
        )
    except SpecError as error:
        assert error.lines()
    else:
        assert_valid(spec)


def test_typical_options_match_the_spec_defaults() -> None:
    spec = build_spec(IdLookup(), m="TPROXY", b="*", i="*", d="15090,15021,15020")
    assert spec.inbound == Inbound(mode="tproxy", ports="*", exclude_ports=ports(15090, 15021, 15020))
    assert (spec.outbound, spec.dns, spec.interfaces) == (Outbound(), Dns(), Interfaces())


@pytest.mark.parametrize("path", sorted(OPTION_BY_FIELD))
def test_every_list_of_an_option_takes_a_short_list(path):
    shape = SPEC
    for key in path.split("."):
        (shape,) = (field.shape for field in shape.fields if field.key == key)
    assert getattr(shape, "max_items", SHORT_LIST) >= SHORT_LIST
