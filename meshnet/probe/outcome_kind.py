"""What became of a probe: a kind for decisions, and a message for people."""

from __future__ import annotations

from enum import StrEnum


class OutcomeKind(StrEnum):
    """The ways in which a probe can end. A spec predicts one of the first seven."""

    DIRECT = "direct"
    INBOUND_PROXY = "inbound-proxy"
    OUTBOUND_PROXY = "outbound-proxy"
    DNS_PROXY = "dns-proxy"
    REDIRECTED = "redirected"
    DROPPED = "dropped"
    REJECTED = "rejected"
    NOT_SENT = "not-sent"
    NO_LISTENER = "no-listener"
    MISROUTED = "misrouted"
    LOST_REPLY = "lost-reply"
    WRONG_SOURCE = "wrong-source"
    FILTERED = "filtered"  # another firewall decided before the spec's rules did
    OTHER = "other"


KIND_BY_NAME = {kind.value: kind for kind in OutcomeKind}


class Outcome(str):
    """A message such as "left via eth1", with its kind. It is a string, because ``ProbeResult.observed`` is one."""

    kind: OutcomeKind

    def __new__(cls, message: str, kind: OutcomeKind = OutcomeKind.OTHER) -> Outcome:
        outcome = super().__new__(cls, message)
        outcome.kind = kind
        return outcome


def kind_of(outcome: str) -> OutcomeKind:
    """Return the kind of an outcome. One that needs no message is just the name of its kind."""
    if isinstance(outcome, Outcome):
        return outcome.kind
    return KIND_BY_NAME.get(outcome, OutcomeKind.OTHER)


def not_sent(reason: str) -> Outcome:
    return Outcome(f"not sent: {reason}", OutcomeKind.NOT_SENT)


def misrouted(message: str) -> Outcome:
    return Outcome(message, OutcomeKind.MISROUTED)
