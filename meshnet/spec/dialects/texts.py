"""The text of a Pod's manifest, or of another project's settings, to a spec."""

from __future__ import annotations

from meshnet.model.errors import SpecError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, TypeVar

    from meshnet.model.spec import Profile, Spec
    from meshnet.spec.dialects.istio_annotations import NotIntercepted
    from meshnet.spec.dialects.plain import Translated

    T = TypeVar("T")


def pod_spec(text: str, name: str, profile: Profile) -> Spec | NotIntercepted:
    """Return the spec that a Pod's annotations ask for. SpecError; ``name`` is the file's in messages."""
    from meshnet.spec.dialects.istio_annotations import spec_from_pod

    pod = parse_yaml(text, name, "Pod", typed=True)
    return _named(name, lambda: spec_from_pod(pod, profile=profile))


def kuma_spec(text: str, name: str) -> Translated:
    """Return the spec for a configuration of Kuma's transparent proxy. SpecError."""
    from meshnet.spec.dialects.kuma import translate

    document = parse_yaml(text, name, "configuration", typed=False)
    return _named(name, lambda: translate(document))


def parse_yaml(text: str, name: str, what: str, *, typed: bool) -> Any:
    """Return the one document in a text. Without ``typed``, every word is text as written. SpecError."""
    import yaml

    loader = yaml.SafeLoader if typed else yaml.BaseLoader
    try:
        # How deep a nesting the loaders written in C bear depends on their build; here it ends in an exception.
        documents = [document for document in yaml.load_all(text, Loader=loader) if document not in (None, "")]
    except yaml.MarkedYAMLError as error:
        line = f":{error.problem_mark.line + 1}" if error.problem_mark else ""
        raise SpecError(f"{name}{line}: not YAML ({error.problem or error.context}): a {what}'s document") from None
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        reason = "nested too deeply" if isinstance(error, RecursionError) else str(error).splitlines()[0]
        raise SpecError(f"{name}: not YAML ({reason}): a {what}'s document") from None
    if len(documents) != 1:
        count = f"{len(documents)} documents" if documents else "nothing is written here"
        raise SpecError(f"{name}: {count}: one {what} in a file")
    return documents[0]


def _named(name: str, read: Callable[[], T]) -> T:
    try:
        return read()
    except SpecError as error:
        raise SpecError([f"{name}: {problem}" for problem in error.problems]) from None
