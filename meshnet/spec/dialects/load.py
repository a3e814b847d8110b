"""Load a Spec from the YAML or JSON text of a Pod manifest or a Kuma configuration."""

from __future__ import annotations

from meshnet.model.errors import SpecError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, TypeVar

    from meshnet.model.spec import Profile, Spec
    from meshnet.spec.dialects.istio_annotations import NotIntercepted
    from meshnet.spec.dialects.settings import Translation

    T = TypeVar("T")


def load_pod(text: str, file_name: str, profile: Profile) -> Spec | NotIntercepted:
    """Return the spec for a Pod manifest with Istio annotations, or the reason why the pod is not intercepted.

    Raises SpecError if the manifest is invalid.
    """
    from meshnet.spec.dialects.istio_annotations import spec_from_pod

    pod = parse_yaml(text, file_name, "Pod", convert_scalars=True)
    return _with_file_name(file_name, lambda: spec_from_pod(pod, profile=profile))


def load_kuma(text: str, file_name: str) -> Translation:
    """Translate a Kuma transparent-proxy configuration. Raises SpecError if it is invalid."""
    from meshnet.spec.dialects.kuma import translate

    document = parse_yaml(text, file_name, "configuration", convert_scalars=False)
    return _with_file_name(file_name, lambda: translate(document))


def parse_yaml(text: str, file_name: str, content_name: str, *, convert_scalars: bool) -> Any:
    """Parse text that contains exactly one YAML document, or raise SpecError.

    ``content_name``, such as "Pod", is used in error messages. Without ``convert_scalars``, numbers and booleans stay
    strings.
    """
    import yaml

    loader = yaml.SafeLoader if convert_scalars else yaml.BaseLoader
    try:
        # The pure-Python loaders raise RecursionError on deeply nested input, whereas the C loaders may crash.
        documents = [document for document in yaml.load_all(text, Loader=loader) if document not in (None, "")]
    except yaml.MarkedYAMLError as error:
        line = f":{error.problem_mark.line + 1}" if error.problem_mark else ""
        reason = error.problem or error.context
        raise SpecError(
            f"{file_name}{line}: invalid YAML ({reason}); check that the file contains a {content_name}"
        ) from None
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        reason = "nested too deeply" if isinstance(error, RecursionError) else str(error).splitlines()[0]
        raise SpecError(
            f"{file_name}: invalid YAML ({reason}); check that the file contains a {content_name}"
        ) from None
    if len(documents) != 1:
        message = f"file has {len(documents)} YAML documents" if documents else "file is empty"
        raise SpecError(f"{file_name}: {message}: expected exactly one {content_name}")
    return documents[0]


def _with_file_name(file_name: str, load: Callable[[], T]) -> T:
    """Return ``load()``. If the call raises SpecError, prefix each problem with the file name."""
    try:
        return load()
    except SpecError as error:
        raise SpecError([f"{file_name}: {problem}" for problem in error.problems]) from None
