import pytest

from meshnet.proxy.policy.access import parse_rules
from meshnet.proxy.policy.rule_warnings import rule_warnings


@pytest.mark.parametrize(("entry", "count"), [("_ldap._tcp.corp.example:53", 0), ("192.0.2.53:53", 1)])
def test_port_53_has_an_effect_only_for_a_name(entry, count):
    warnings = rule_warnings(parse_rules(entry, "--allow"), (), (), default_deny=True, has_proxy=False)
    assert len(list(warnings)) == count
