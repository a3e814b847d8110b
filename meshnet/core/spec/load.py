"""Load a Spec from YAML, JSON or already parsed data.

A pod's spec never names a file, so ``load_text`` and ``load_data`` read only an ``Interception``. For a ``Host``,
``host/user_files.py`` gives ``load_any`` the functions that open list files and look up names.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from meshnet.core.model.errors import SpecError
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.spec.decode import Decoder, IdFinder, is_meant_as_host
from meshnet.core.spec.document import to_document
from meshnet.core.spec.fields import HEADER, HOST_KIND, KIND
from meshnet.core.spec.nodes import Mapping, Scalar, describe_node, to_node
from meshnet.core.spec.problem import to_spec_error
from meshnet.core.spec.shapes import Section

if TYPE_CHECKING:
    from meshnet.core.model.host_spec import AnySpec
    from meshnet.core.spec.host import ListReader

MAPPING_HINT = "to set nested fields, pass meshnet.load a mapping with the keys of a spec file"


def load_data(data: object, name: str) -> Spec:
    """Load a spec from parsed JSON data, in which ``apiVersion`` and ``kind`` are optional.

    Raises SpecError listing every problem. Each message starts with ``name``, as in ``NAME.inbound.port``.
    """
    decoder = Decoder(name)
    spec = decoder.decode_spec(with_header(_to_tree(data, name)))
    if decoder.problems:
        raise SpecError([f"{name}.{problem.path}: {problem.message}: {problem.hint}" for problem in decoder.problems])
    return spec


def with_header(root: Mapping) -> Mapping:
    """Return a document with ``apiVersion`` and ``kind`` added, where it lacks them."""
    missing = [(Scalar(root.line, key), Scalar(root.line, text)) for key, text in HEADER.items() if not root.get(key)]
    return Mapping(root.line, [*missing, *root.entries])


def _to_tree(data: object, name: str) -> Mapping:
    try:
        tree = to_node(data)
    except RecursionError:
        raise SpecError([f"{name}: nested too deeply: a spec has at most six levels"]) from None
    except ValueError:  # Python refuses to print an integer with thousands of digits
        raise SpecError([f"{name}: a number is too large: no field takes more than 32 bits"]) from None
    if not isinstance(tree, Mapping):
        raise SpecError([f"{name}: expected a mapping of spec fields, got {describe_node(tree)}"])
    return tree


def validate(spec: Spec) -> Spec:
    """Return a spec that was built in Python as it would be read from a file. Raises SpecError if it is invalid."""
    try:
        document = to_document(spec, complete=True)
    except (TypeError, AttributeError) as error:
        raise SpecError(f"Spec: a field has the wrong type ({error}): {MAPPING_HINT}") from error
    return replace(load_data(document, "Spec"), source=spec.source)


def load_text(text: str, file: str, find_id: IdFinder | None = None) -> Spec:
    """Load an Interception from YAML or JSON text, which may be untrusted.

    Raises SpecError listing every problem. ``file`` is the file name to use in messages. With ``find_id``, the
    fields for ids also take names, which are replaced by their ids.
    """
    with _parsed(text, file) as root:
        return decode_interception(root, file, KIND, find_id)


def load_any(text: str, file: str, read_list: ListReader, find_id: IdFinder | None = None) -> AnySpec:
    """Like ``load_text``, but also load a Host. ``read_list`` returns the content of its list files."""
    with _parsed(text, file) as root:
        return decode_any(root, file, read_list, find_id)


def load_mapping(document: object, name: str, read_list: ListReader, find_id: IdFinder | None = None) -> AnySpec:
    """Like ``load_any``, for a document that is already parsed. Messages start with ``name`` instead of a line."""
    spec = decode_any(_to_tree(document, name), name, read_list, find_id)
    return replace(spec, source=replace(spec.source, file=""))


def decode_any(root: Mapping, file: str, read_list: ListReader, find_id: IdFinder | None) -> AnySpec:
    """Like ``load_any``, for a node tree."""
    if not is_meant_as_host(root):
        return decode_interception(root, file, f"{KIND} or {HOST_KIND}", find_id)
    from meshnet.core.spec.host import decode_host

    return decode_host(root, file, read_list)


def decode_interception(root: Mapping, file: str, kinds: str = KIND, find_id: IdFinder | None = None) -> Spec:
    """Like ``load_text``, for a node tree. ``kinds`` is what to suggest for another ``kind``."""
    decoder = Decoder(file, find_id=find_id)
    spec = decoder.decode_spec(root, kinds)
    if decoder.problems:
        raise to_spec_error(file, decoder.problems)
    return spec


def load_document(section: Section, text: str, file: str) -> Any:
    """Load a YAML or JSON document that is not a spec, such as a lab scenario. ``section`` is its schema.

    Returns the object built by ``section.factory``. Raises SpecError listing every problem.
    """
    decoder = Decoder(file, key_hint=lambda _path, _key: "")  # the default hints are about a spec's kind
    with _parsed(text, file) as root:
        instance = decoder.decode_document(section, root)
        if decoder.problems:
            raise to_spec_error(file, decoder.problems)
    return instance


@contextmanager
def _parsed(text: str, file: str) -> Iterator[Mapping]:
    """Provide a document's tree. If decoding it fails, and the text has Unicode spaces, the error names those."""
    from meshnet.core.spec import tree  # loads PyYAML, which the CNI plugin doesn't need

    root = tree.parse_tree(text, file)
    with tree.naming_unicode_spaces(text, file):
        yield root
