"""``SpecOrigin``: where a command has found the spec that it checks."""

from enum import StrEnum


class SpecOrigin(StrEnum):
    """A source of specs. ``meshnet-init`` and the CNI plugin store none, so their pods need the last three."""

    ARGUMENT = "argument"
    STORE = "store"
    MANIFEST = "manifest"
    RECORD = "record"
    RULES = "rules"
