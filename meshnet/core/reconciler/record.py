"""Add a pod's record to its rules: the spec, the facts that the compiler used, and the release.

The record is in the comments of a chain that no packet enters, so it comes and goes with the rules::

    -A MESHNET_RECORD -m comment --comment "record=1 sum=5f0c1d2e release=0.9.0 rules=0b1e6a52 spec=7d3a90c4" -j RETURN
    -A MESHNET_RECORD -m comment --comment "facts.families=[ipv4,ipv6] facts.node=[10.0.0.7]" -j RETURN
    -A MESHNET_RECORD -m comment --comment "inbound.excludeSources=[node] outbound.excludePorts=[5432]" -j RETURN

It has only the fields that differ from their defaults. Every pod writes one as it starts, so this module needs neither
JSON nor the table of fields. ``read_record.py`` reads it, and docs/reference/record.md has the format.
"""

from __future__ import annotations

from binascii import crc32
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from meshnet import __version__
from meshnet.core.model.cidr import Cidr
from meshnet.core.model.facts import Facts
from meshnet.core.model.names import NFT_RECORD_CHAIN, RECORD_CHAIN
from meshnet.core.model.plan import ChainText, Plan
from meshnet.core.model.ports import PortRange
from meshnet.core.model.routing import PolicyRule, Route
from meshnet.core.model.spec import IdRange, Spec
from meshnet.core.model.value import replace
from meshnet.core.spec.host_defaults import is_for_a_host

if TYPE_CHECKING:
    from meshnet.core.model.host_spec import AnySpec

FORMAT = "1"
MAX_SPEC_LENGTH = 4000
"""A longer spec leaves only its digest."""

MAX_LINE_LENGTH = 120
"""nftables allows 128 bytes in a comment."""

CONTINUED = "&"
"""Ends a line that was cut inside a value."""

LITERALS = {"true": True, "false": False, "null": None}
PLAIN_PUNCTUATION = "._/+*-"


def pod_spec(specs: Sequence[AnySpec]) -> Spec | None:
    """Return the spec if it is a pod's, and alone in its namespace."""
    if len(specs) != 1 or not isinstance(specs[0], Spec) or is_for_a_host(specs[0]):
        return None
    return specs[0]


def with_record(plan: Plan, specs: Sequence[AnySpec], facts: Facts) -> Plan:
    """Return a pod's plan with its record. The istio profile writes only what istio-iptables does."""
    spec = pod_spec(specs)
    if spec is None or spec.profile == "istio":
        return plan
    lines = _record_lines(plan, spec, facts)
    if plan.nft:
        from meshnet.core.model.nft import NftChain

        (table,) = plan.nft
        record = NftChain(NFT_RECORD_CHAIN, "", tuple(f'return comment "{line}"' for line in lines))
        chains = sorted((*table.chains, record), key=lambda chain: chain.name)
        return replace(plan, nft=(replace(table, chains=tuple(chains)),))
    chain = ChainText(RECORD_CHAIN, tuple(f'-m comment --comment "{line}" -j RETURN' for line in lines))
    tables = list(plan.tables)
    for index, nat in enumerate(tables):
        if nat.table == "nat":  # every pod has one, and one family's is enough
            tables[index] = replace(nat, chains=(*nat.chains, chain))
            break
    return replace(plan, tables=tuple(tables))


def describe_spec(spec: Spec) -> str:
    """Return the words for a spec. They leave out a name that no rule depends on, so that pods can share a plan."""
    default = Spec()
    if spec.is_only_a_sidecar:
        spec = replace(spec, name=default.name)
    return " ".join(_fields("", spec, default))


def digest(text: str) -> str:
    """Return a checksum. It shows accidents only: whoever can change the rules can change it too."""
    return f"{crc32(text.encode(errors='replace')):08x}"


def rules_digest(plan: Plan) -> str:
    """Return the digest of a plan without a record, whether it was compiled or read from the kernel."""
    parts = []
    for table in plan.tables:
        prefix = f"{table.family} {table.table}"
        parts += [f"{prefix} {chain.name} {chain.rules}" for chain in table.chains]
        parts += [f"{prefix} {entry.hook} {entry.rule}" for entry in table.entries]
    for nft_table in plan.nft:
        parts += [f"{chain.name} {chain.base_declaration} {chain.rules}" for chain in nft_table.chains]
        parts += [f"{nft_set.name} {nft_set.ranges}" for nft_set in nft_table.sets]
    parts += [f"{ipset.name} {ipset.members}" for ipset in plan.sets]
    for entry in plan.routing:
        # Addresses and their markers are left out, because meshnet skips those that another program has added.
        if isinstance(entry, PolicyRule) or (isinstance(entry, Route) and not entry.destination.prefix):
            parts.append(f"{entry.family} {entry}")
    return digest("\n".join(sorted(parts)))


def _record_lines(plan: Plan, spec: Spec, facts: Facts) -> list[str]:
    spec_text = describe_spec(spec)
    header = f"release={__version__} rules={rules_digest(plan)} spec={digest(spec_text)}"
    facts_text = " ".join(_used_facts(spec, facts))
    if len(spec_text) > MAX_SPEC_LENGTH:
        spec_text = ""
    checksum = digest(" ".join(filter(None, (header, facts_text, spec_text))))
    return [f"record={FORMAT} sum={checksum} {header}", *_wrap(facts_text), *_wrap(spec_text)]


def _used_facts(spec: Spec, facts: Facts) -> Iterator[str]:
    yield f"facts.families={_families(facts.families)}"
    if not facts.has_clash_modules:
        yield "facts.hasClashModules=false"
    if facts.avoids_marks:
        yield "facts.avoidsMarks=true"
    if spec.inbound.excludes_node:
        yield f"facts.node={_value(facts.node)}"
    if spec.dns.capture == "resolvers" and not spec.dns.resolvers:
        yield f"facts.resolvers={_value(facts.resolvers)}"
    uids = dict(facts.uids)
    if spec.user_names:
        yield f"facts.users={_value(spec.user_names)}"
        yield f"facts.uids={_value(tuple(uids[name] for name in spec.user_names))}"


def _fields(prefix: str, section: Any, default: Any) -> Iterator[str]:
    """Yield KEY=VALUE for each field of a section that differs from ``default``, or for all if that is None."""
    for attribute in section.__match_args__:
        field = getattr(section, attribute)
        field_default = getattr(default, attribute, None)
        if default is not None and field == field_default:
            continue
        first, *others = attribute.split("_")
        key = prefix + first + "".join(map(str.capitalize, others))
        if key == "families":
            yield f"{key}={_families(field)}"
        elif _is_section(field):
            yield from _fields(f"{key}.", field, field_default)
        elif isinstance(field, tuple) and field and _is_section(field[0]):
            for index, entry in enumerate(field):
                yield from _fields(f"{key}.{index}.", entry, None)
        else:
            yield f"{key}={_value(field)}"


def _is_section(field: object) -> bool:
    return hasattr(field, "__match_args__") and not isinstance(field, Cidr | PortRange | IdRange)


def _families(families: Iterable[int]) -> str:
    return _value(tuple(f"ipv{family}" for family in families))


def _value(field: object) -> str:
    if isinstance(field, tuple):
        return f"[{','.join(map(_value, field))}]"
    if isinstance(field, Cidr):
        return field.address if field.is_single else str(field)
    if isinstance(field, str):
        return _escape(field)
    if field is None:
        return "null"
    return str(field).lower()


def _escape(text: str) -> str:
    """Percent-encode all that a comment or the grammar could misread, such as an interface that is named 12."""
    if text.isdigit() or text in LITERALS:
        return _percent(text[0]) + _escape_characters(text[1:])
    return _escape_characters(text)


def _escape_characters(text: str) -> str:
    return "".join(char if _is_plain(char) else _percent(char) for char in text)


def _is_plain(char: str) -> bool:
    return (char.isascii() and char.isalnum()) or char in PLAIN_PUNCTUATION


def _percent(char: str) -> str:
    return "".join(f"%{byte:02X}" for byte in char.encode(errors="replace"))


def _wrap(text: str) -> Iterator[str]:
    """Yield lines that end between two words, or after a comma, or else with CONTINUED."""
    while len(text) > MAX_LINE_LENGTH:
        end = max(text.rfind(" ", 0, MAX_LINE_LENGTH), text.rfind(",", 0, MAX_LINE_LENGTH)) + 1
        if end:
            yield text[:end].rstrip()
        else:
            end = MAX_LINE_LENGTH - 1
            yield text[:end] + CONTINUED
        text = text[end:]
    if text:
        yield text
