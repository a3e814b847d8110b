"""Read the record that ``record.py`` has added to a pod's rules.

A pod with NET_ADMIN can write any record. So its size is limited, its spec passes the checks of a file, and its facts
can name only a few single addresses.
"""

from __future__ import annotations

import re
from typing import Any

from meshnet import __version__
from meshnet.core.model.cidr import Cidr, Family, parse_cidr
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.facts import MAX_RESOLVERS, Facts
from meshnet.core.model.names import NFT_RECORD_CHAIN, RECORD_CHAIN
from meshnet.core.model.plan import Plan, without_record
from meshnet.core.model.spec import MAX_ID, Spec
from meshnet.core.model.value import rare_value, replace
from meshnet.core.reconciler.record import CONTINUED, FORMAT, LITERALS, describe_spec, digest, pod_spec, rules_digest

MAX_LINES = 200
MAX_NODE_ADDRESSES = 32
MAX_KEY_PARTS = 4
FAMILIES: dict[str, Family] = {"ipv4": 4, "ipv6": 6}
ORIGIN = "the pod's record"

COMMENT = re.compile(r'comment "?([\w.:/+*%&=,\[\] -]{1,128}?)"?(?: -j RETURN)?$', re.ASCII)
HEADER = re.compile(r"release=([\w.+]{1,32}) rules=(\w{8}) spec=(\w{8}) ", re.ASCII)


class RecordError(Exception):
    """The record can't be used. The message says why, and quotes nothing from the pod."""


@rare_value
class Record:
    """What the writer of a pod's rules has said about them. ``spec_words`` is empty if the spec was too long."""

    release: str
    rules_digest: str
    spec_digest: str
    facts: Facts
    spec_words: tuple[str, ...]

    @property
    def is_of_this_release(self) -> bool:
        return self.release == __version__

    def describes(self, spec: Spec) -> bool:
        """Return whether the rules were written for this spec."""
        return digest(describe_spec(spec)) == self.spec_digest

    def matches(self, installed: Plan) -> bool:
        """Return whether the installed rules and routes are as they were written."""
        return has_digest(without_record(installed), self.rules_digest)

    @property
    def has_spec(self) -> bool:
        """Whether the record has the spec itself, and not only the digest of a long one."""
        return digest(" ".join(self.spec_words)) == self.spec_digest

    def load_spec(self) -> Spec:
        """Return the recorded spec. Raises RecordError if there is only its digest, or if it is invalid."""
        from meshnet.core.spec.document import to_document
        from meshnet.core.spec.load import load_data

        if not self.has_spec:
            raise RecordError("it has only the digest of a long spec")
        try:
            document = to_document(Spec(), complete=True)
            for word in self.spec_words:
                _set_field(document, word)
            spec = load_data(document, "record")
        except (MeshnetError, ValueError, TypeError, LookupError, AttributeError):
            raise RecordError("its spec is invalid in this release") from None
        if pod_spec((spec,)) is None or spec.profile == "istio":
            raise RecordError("its spec is not of a kind that gets a record")
        return spec


def has_digest(rules: Plan, expected: str) -> bool:
    """Return whether rules that were read from the kernel, without their record, have this digest."""
    if rules_digest(rules) == expected:
        return True
    from meshnet.core.reconciler.restorable import restorable_iptables

    # Some versions of iptables print a rule differently. Only a rule that meshnet can write may be reworded.
    reworded = replace(rules, tables=tuple(map(restorable_iptables, rules.tables)))
    has_all_rules = len(list(reworded.rules())) == len(list(rules.rules()))
    return has_all_rules and rules_digest(reworded) == expected


def read_record(installed: Plan) -> Record | None:
    """Return the record among a namespace's rules, or None. Raises RecordError if it can't be used."""
    chains = [chain.rules for table in installed.tables for chain in table.chains if chain.name == RECORD_CHAIN]
    chains += [chain.rules for table in installed.nft for chain in table.chains if chain.name == NFT_RECORD_CHAIN]
    if not chains:
        return None
    if len(chains) > 1:
        raise RecordError("there are several, as after a change that was interrupted")
    if len(chains[0]) > MAX_LINES:
        raise RecordError(f"it has more than {MAX_LINES} lines")
    try:
        return _parse(_joined_comments(chains[0]))
    except (MeshnetError, ValueError, TypeError, LookupError):
        raise RecordError("it is damaged") from None


def _joined_comments(rules: tuple[str, ...]) -> str:
    text = ""
    for rule in rules:
        comment = COMMENT.search(rule)
        if comment is None:
            raise ValueError("not a line of a record")
        line = comment[1]
        if line.endswith((CONTINUED, ",")):
            text += line.removesuffix(CONTINUED)
        else:
            text += f"{line} "
    return text.rstrip()


def _parse(text: str) -> Record:
    version, checksum, body = text.split(" ", 2)
    if version != f"record={FORMAT}" and re.fullmatch(r"record=\d+", version):
        raise RecordError("a later release wrote it in another format")
    header = HEADER.match(body)
    if header is None or version != f"record={FORMAT}" or checksum != f"sum={digest(body)}":
        raise ValueError("wrong header")
    fields: dict[str, Any] = {}
    spec_words = []
    for word in body[header.end() :].split(" "):
        key, _, value = word.partition("=")
        if key.startswith("facts."):
            fields[key.removeprefix("facts.")] = _parse_value(value)
        else:
            spec_words.append(word)
    return Record(header[1], header[2], header[3], _parse_facts(fields), tuple(spec_words))


def _parse_facts(fields: dict[str, Any]) -> Facts:
    families = tuple(sorted({FAMILIES[name] for name in fields["families"]}))
    uids = tuple(zip(fields.get("users", ()), fields.get("uids", ()), strict=True))
    if not families or not all(type(name) is str and type(uid) is int and uid <= MAX_ID for name, uid in uids):
        raise ValueError("invalid facts")
    return Facts(
        families=families,
        has_clash_modules=fields.get("hasClashModules") is not False,
        avoids_marks=fields.get("avoidsMarks") is True,
        node=_parse_addresses(fields.get("node", []), MAX_NODE_ADDRESSES),
        node_from=ORIGIN,
        resolvers=_parse_addresses(fields.get("resolvers", []), MAX_RESOLVERS),
        resolvers_from=ORIGIN,
        uids=uids,
    )


def _parse_addresses(texts: list[object], max_count: int) -> tuple[Cidr, ...]:
    addresses = tuple(parse_cidr(str(text)) for text in texts)
    if len(addresses) > max_count or not all(address.is_single for address in addresses):
        raise ValueError("not a few single addresses")
    return addresses


def _set_field(document: dict[str, Any], word: str) -> None:
    """Set the field that a word such as ``outbound.excludeUsers.0.ports=[53]`` names."""
    path, _, value = word.partition("=")
    *parents, key = path.split(".", MAX_KEY_PARTS)
    section: Any = document
    for parent in parents:
        if not isinstance(section, list):
            section = section[parent]
            continue
        if int(parent) == len(section):
            section.append({})
        section = section[int(parent)]
    section[key] = _parse_value(value)


def _parse_value(text: str) -> Any:
    if text.startswith("[") and text.endswith("]"):
        return [_parse_scalar(entry) for entry in text[1:-1].split(",") if entry]
    return _parse_scalar(text)


def _parse_scalar(text: str) -> object:
    if text.isdigit():
        return int(text)
    if text in LITERALS:
        return LITERALS[text]
    decoded = re.sub(rb"%([0-9A-F]{2})", lambda escape: bytes.fromhex(escape[1].decode()), text.encode())
    return decoded.decode()
