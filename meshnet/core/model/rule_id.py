"""``RuleId``, the id in the comment of each of meshnet's rules. Only this module takes its text apart.

    TABLE[.DIRECTION][.PASS...].STEP[:SPEC:LABEL][:cgroup-ID...][SUFFIX]

For example ``mangle.post.seal.escaped`` or ``nat.out.rule:lan:2:cgroup-4711``. The kernel and the store keep ids across
upgrades, so the text must not change.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from meshnet.core.model.names import COMMENT_PREFIX, is_spec_name, parse_rule_id

DIRECTIONS = ("in", "input", "forward", "out", "post")
"""The names of the hooks from PREROUTING to POSTROUTING."""

# nftables needs a second rule after TPROXY, and for a negated owner match. Its id is the first one's plus a suffix.
NO_LISTENER_SUFFIX = ".no-listener"
NO_OWNER_SUFFIX = ".no-owner"

_HOST_STEPS = ("rule", "check")
_INTERFACE_PASSES = ("guard", "guest", "interface", "network")
_CGROUP = "cgroup-"
_MAX_DIGITS = 25
_MAX_CACHED_IDS = 4096


class RuleId(str):
    """The id of a rule. It equals its text, so it works in JSON and as a key. Another program's rule has an empty id.

    Any text is accepted, because a pod can write any comment. A field that the text lacks is empty. The fields are
    parsed on first use, so the programs that run once per pod don't pay for them.
    """

    direction: str
    """One of DIRECTIONS. It is empty in a chain that serves several hooks."""
    passes: tuple[str, ...]
    """The compiler pass and its subdivisions, such as ``("seal",)`` or ``("reply-link", "0")``."""
    step: str
    """The rule's name within its pass, such as ``escaped``, ``rule`` or an interface's name."""
    spec_name: str
    """The name of the Host spec, for a rule that comes from one of its ``rules`` or from its ``proxy``."""
    label: str
    """The part of that spec: an index into ``rules``, or a name such as ``proxy-users``."""
    cgroup: str
    """The end of the id that records the kernel's ids of the rule's cgroups, such as ``:cgroup-4711``."""
    suffix: str
    """NO_LISTENER_SUFFIX or NO_OWNER_SUFFIX, for an extra rule of the nftables backend."""

    if not TYPE_CHECKING:  # a type checker would accept any attribute

        def __getattr__(self, name: str) -> object:
            if name not in RuleId.__annotations__:
                raise AttributeError(f"RuleId has no attribute {name}")
            vars(self).update(_parse(self))
            return vars(self)[name]

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"RuleId is frozen: cannot modify {name}")

    @staticmethod
    def from_comment(comment: str) -> RuleId:
        """Return the id in a rule's comment, or an empty id if the comment isn't meshnet's."""
        if not comment.startswith(COMMENT_PREFIX):
            return _NO_ID
        rule_id = _ids_by_comment.get(comment)
        if rule_id is None:
            if len(_ids_by_comment) >= _MAX_CACHED_IDS:
                _ids_by_comment.clear()
            rule_id = _ids_by_comment[comment] = RuleId(parse_rule_id(comment))
        return rule_id

    @staticmethod
    def in_table(table: str, name: str) -> RuleId:
        """Return the id for a name such as ``post.seal.escaped`` in a table."""
        return RuleId(f"{table}.{name}")

    @property
    def table(self) -> str:
        return self.partition(".")[0]

    @property
    def base(self) -> RuleId:
        """The id without its suffix, which is the id of the compiled rule."""
        text = self.removesuffix(NO_LISTENER_SUFFIX).removesuffix(NO_OWNER_SUFFIX)
        return self if text == self else RuleId(text)

    @property
    def without_cgroup(self) -> RuleId:
        """The id up to ``cgroup``. It stays the same when a cgroup is recreated."""
        return RuleId(self.base.removesuffix(self.cgroup)) if self.cgroup else self

    @property
    def cgroup_generation(self) -> int:
        """The id of the rule's cgroup, or the sum of several, when the rule was compiled. It is 0 if unknown."""
        is_for_other_cgroups = self.passes[-1:] == ("cgroups",) and self.is_for_others
        digits = (self.cgroup or (self.step if is_for_other_cgroups else "")).rpartition("-")[2]
        return int(digits) if _is_number(digits) else 0

    @property
    def is_seal(self) -> bool:
        """Whether only the seal needs the rule."""
        return self.has_pass("seal")

    @property
    def is_clash(self) -> bool:
        """Whether the rule is one of those against the port clash."""
        return self.has_pass("clash")

    @property
    def log_group(self) -> int:
        """The NFLOG group to which the rule reports refusals, or 0 for any other rule."""
        return int(self.step) if self.passes == ("reject", "log") and _is_number(self.step) else 0

    @property
    def is_host_rule(self) -> bool:
        """Whether the rule implements one of a Host spec's ``rules``, or exempts its ``proxy``."""
        return self.step == "rule" and bool(self.spec_name)

    @property
    def is_entry(self) -> bool:
        """Whether the rule is the jump from a hook to one of meshnet's chains."""
        return self.step == "entry"

    @property
    def is_inbound_capture(self) -> bool:
        """Whether the rule is part of the interception of a pod's inbound TCP."""
        return self.direction == "in" and self.has_pass("tproxy", "redirect")

    @property
    def follows_capture(self) -> bool:
        """Whether the rule only tags or carries the connections that a pod's TPROXY takes, and so adds to no count."""
        return self.has_pass("early") or self.is_step(("tproxy", "tag"))

    @property
    def is_unmarked_capture(self) -> bool:
        """Whether the rule is a pod's inbound TPROXY without a mark. See ``Intent.avoids_marks``."""
        return self.step == "capture-unmarked"

    @property
    def is_for_others(self) -> bool:
        """Whether the rule exempts the users or cgroups that a spec doesn't select."""
        return self.step.partition("-")[0] == "others"

    def has_pass(self, *names: str) -> bool:
        """Return whether one of the names is among ``passes``."""
        return any(name in names for name in self.passes)

    def is_step(self, *steps: tuple[str, str]) -> bool:
        """Return whether the id ends in one of these pairs of a pass and a step."""
        return bool(self.passes) and (self.passes[-1], self.step) in steps

    def is_named(self, name: str) -> bool:
        """Like ``is_within``, for a name without its table, such as ``seal.untracked``."""
        return name in self and self.is_within(f"{self.table}.{name}")

    def is_within(self, *groups: str) -> bool:
        """Return whether the id starts with all words of one of the groups.

        ``nat.out.dns`` includes ``nat.out.dns.udp``, and ``raw.out.dns.query`` includes ``raw.out.dns.query-udp``.
        """
        return any(self.startswith(group) and self[len(group) : len(group) + 1] in ".-:" for group in groups)


_NO_ID = RuleId()
_ids_by_comment: dict[str, RuleId] = {}


def find_rule_ids(text: str) -> list[RuleId]:
    """Return the ids in the text of iptables or nftables rules, without parsing the rules."""
    return [RuleId.from_comment(comment) for comment in re.findall(rf'comment "?({COMMENT_PREFIX}[^\s"]+)', text)]


def host_step(step: str, spec_name: str, label: str) -> str:
    """Return the end of an id for a part of a Host spec, such as ``rule:lan:2``. The caller must replace any dots."""
    return f"{step}:{spec_name}:{label}"


def cgroup_part(cgroup_id: int) -> str:
    """Return the end of an id that records the kernel's id of a cgroup."""
    return f":{_CGROUP}{cgroup_id}"


def _parse(rule_id: RuleId) -> dict[str, object]:
    base = rule_id.base
    words = base.split(".")[1:]
    direction = words.pop(0) if words and words[0] in DIRECTIONS else ""
    if direction and len(words) > 2 and words[0] in _INTERFACE_PASSES:
        words[1:] = [".".join(words[1:])]  # an interface's name may contain dots
    step, *details = (words.pop() if words else "").split(":")
    spec_name = label = ""
    if step in _HOST_STEPS and len(details) >= 2 and is_spec_name(details[0]):
        spec_name, label, *details = details
    has_cgroups = all(part.startswith(_CGROUP) for part in details)
    return {
        "direction": direction,
        "passes": tuple(words),
        "step": step,
        "spec_name": spec_name,
        "label": label,
        "cgroup": ":".join(["", *details]) if has_cgroups else "",
        "suffix": rule_id[len(base) :],
    }


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= _MAX_DIGITS
