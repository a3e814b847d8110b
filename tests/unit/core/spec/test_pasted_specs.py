"""A spec that was copied from a web page, or written like a Kubernetes object, gets an error that says so."""

import pytest

from meshnet.core.model.errors import SpecError
from meshnet.core.spec.load import load_data
from meshnet.host.user_files import parse_spec

BODIES = {
    "Interception": "inbound:\n  mode: redirect\n  ports: [80, 443]\n  excludePorts:\n  - 81\n",
    "Host": "rules:\n- action: reject\n  from: {users: [7]}\n  to:\n    ports: [80, 443]\n",
}


def document(kind, body):
    return f"apiVersion: meshnet/v1\nkind: {kind}\n{body}"


def errors(text):
    with pytest.raises(SpecError) as caught:
        parse_spec(text, "s.yaml")
    return caught.value.problems


@pytest.mark.parametrize("kind", BODIES)
@pytest.mark.parametrize(("space", "name"), [("\xa0", "no-break space (U+00A0)"), ("\u2003", "Unicode space (U+2003)")])
def test_a_unicode_space_is_named_wherever_it_is(kind, space, name):
    text = document(kind, BODIES[kind])
    for index in (index for index, character in enumerate(text) if character == " "):
        line = text.count("\n", 0, index) + 1
        column = index - text.rfind("\n", 0, index)
        (error,) = errors(text[:index] + space + text[index + 1 :])
        assert error.startswith(f"s.yaml:{line}: {name} in column {column}: replace")


def test_a_no_break_space_in_a_comment_is_harmless():
    comment = "# a\xa0note\nname: web # another\xa0note\n"
    assert parse_spec(document("Interception", comment), "s.yaml").name == "web"
    (error,) = errors(document("Interception", comment + "inbund: {}\n"))
    assert "did you mean inbound?" in error


@pytest.mark.parametrize("kind", BODIES)
def test_the_shape_of_a_kubernetes_object(kind):
    nested = "".join(f"  {line}\n" for line in BODIES[kind].splitlines())
    metadata, spec, *_ = errors(document(kind, f"metadata:\n  name: web\nspec:\n{nested}"))
    assert metadata.startswith("s.yaml:3: metadata:") and "move name to the top level" in metadata
    assert spec.startswith("s.yaml:5: spec:") and "move the fields under spec to the top level" in spec
    assert parse_spec(document(kind, f"name: web\n{BODIES[kind]}"), "s.yaml").name == "web"


def test_the_shape_of_a_kubernetes_object_in_an_annotation():
    with pytest.raises(SpecError, match="move the fields under spec"):
        load_data({"spec": {"inbound": {}}}, "meshnet/spec")
