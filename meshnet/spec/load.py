"""Text, or plain data, to a Spec that knows the line of everything in it."""

from __future__ import annotations

from meshnet.model.errors import SpecError
from meshnet.spec.decode import Decoder
from meshnet.spec.nodes import Mapping, Scalar, node_of, shown
from meshnet.spec.problem import refusal

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from meshnet.model.spec import Spec
    from meshnet.spec.fields import Section


def load_body(body: object, name: str) -> Spec:
    """Return the spec whose fields are plain data, as from JSON, without ``apiVersion`` and ``kind``.

    ``name`` stands in front of each field in messages. SpecError with all problems at once.
    """
    from meshnet.spec.fields import HEADER

    try:
        tree = node_of(body)
    except RecursionError:
        raise SpecError([f"{name}: nested too deeply: a spec has six levels"]) from None
    if not isinstance(tree, Mapping):
        raise SpecError([f"{name}: no keys and values ({shown(tree)}): the fields of a spec"])
    # Whoever writes the two all the same has them judged like any document's.
    given = {key.text for key, _ in tree.entries if isinstance(key, Scalar)}
    head = [(Scalar(0, key), Scalar(0, word)) for key, word in HEADER.items() if key not in given]
    decoder = Decoder(name)
    spec = decoder.document(Mapping(0, [*head, *tree.entries]))
    if decoder.problems:
        raise SpecError([": ".join((f"{name}.{item.path}", item.message, item.hint)) for item in decoder.problems])
    return spec


def load_text(text: str, file: str) -> Spec:
    """Return the spec in YAML or JSON text; ``file`` is its name in messages. SpecError with all problems at once."""
    from meshnet.spec.tree import read_tree  # for text alone: the plugin, whose specs are plain data, reads none

    decoder = Decoder(file)
    spec = decoder.document(read_tree(text, file))
    if decoder.problems:
        raise refusal(file, decoder.problems)
    return spec


def load_section(section: Section, text: str, file: str) -> Any:
    """Return what another table of fields makes of a text. SpecError with all problems at once."""
    from meshnet.spec.tree import read_tree

    decoder = Decoder(file)
    made = decoder.section(section, read_tree(text, file))
    if decoder.problems:
        raise refusal(file, decoder.problems)
    return made
