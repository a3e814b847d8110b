"""Load the ``spec`` of a scenario with the code that loads a spec file, so that both mean the same."""

from __future__ import annotations

from dataclasses import dataclass

from meshnet.core.model.errors import SpecError, UsageError
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.core.spec.decode import Decoder
from meshnet.core.spec.fields import KIND, SPEC
from meshnet.core.spec.host_defaults import with_host_defaults
from meshnet.core.spec.load import with_header
from meshnet.core.spec.nodes import ListNode, Mapping, Node
from meshnet.core.spec.problem import Problem, to_spec_error
from meshnet.core.spec.tree import parse_tree
from meshnet.host.user_files import decode_spec_fields, load_spec, spec_directory


@dataclass(frozen=True, eq=False)
class SpecEntry:
    """A spec's fields, its text, or the path of its file."""

    node: Node

    def load(self, scenario_file: str) -> AnySpec:
        """Return the spec. Raises SpecError if it is invalid, or if the lab can't run it."""
        try:
            spec = self._read(scenario_file)
        except UsageError as error:
            raise self._error(scenario_file, error.message, "name a spec file, relative to the scenario") from None
        if isinstance(spec, HostSpec) and spec.needs_supervisor:
            message = "the lab doesn't run action: proxy, domains or unwrap"
            raise self._error(scenario_file, message, "use action: tproxy or redirect")
        return spec

    def _read(self, scenario_file: str) -> AnySpec:
        node = self.node
        if isinstance(node, Mapping):
            return _decode_fields(node, scenario_file)
        if isinstance(node, ListNode):
            raise self._error(scenario_file, "expected a mapping, got a list", "use a spec's fields, or its file")
        if node.is_null:
            return decode_spec_fields(Mapping(node.line, []), scenario_file)
        if "\n" in node.text or ": " in node.text:
            text = "\n" * node.line + node.text  # so that errors have the scenario's line numbers
            return decode_spec_fields(parse_tree(text, scenario_file), scenario_file)
        return load_spec(spec_directory(scenario_file) / node.text)

    def _error(self, scenario_file: str, message: str, hint: str) -> SpecError:
        return to_spec_error(scenario_file, [Problem(self.node.line, "spec", message, hint)])


def _decode_fields(fields: Mapping, scenario_file: str) -> AnySpec:
    """Return a pasted spec. Without ``apiVersion``, a pod's fields may conflict, as released scenarios' could."""
    try:
        return decode_spec_fields(fields, scenario_file)
    except SpecError:
        decoder = Decoder(scenario_file)
        unchecked = decoder.decode_kind(SPEC, with_header(fields), KIND, KIND)
        if fields.get("apiVersion") or decoder.problems:
            raise
    return with_host_defaults(unchecked, decoder.key_lines.keys())
