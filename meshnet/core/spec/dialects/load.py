"""Load a Spec from the YAML or JSON text of a Pod manifest or a Kuma configuration."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal, TypeVar

import yaml

from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, parse_address
from meshnet.core.model.errors import InvalidValue, SpecError
from meshnet.core.model.facts import Facts
from meshnet.core.model.spec import Profile, Spec
from meshnet.core.model.text import printable
from meshnet.core.spec.bounded_yaml import LimitExceeded, load_documents
from meshnet.core.spec.dialects.istio import istio_families, limit_families
from meshnet.core.spec.dialects.istio_annotations import NotIntercepted, is_dual_stack_pod, pod_warnings, spec_from_pod
from meshnet.core.spec.dialects.kuma import translate
from meshnet.core.spec.dialects.settings import Translation

T = TypeVar("T")


def load_pod(
    text: str, file_name: str, profile: Profile, warn: Callable[[str], None] | None = None
) -> Spec | NotIntercepted:
    """Return the spec for a Pod manifest with Istio annotations, or the reason why the pod is not intercepted.

    ``warn`` gets each setting that is ignored. Raises SpecError if the manifest is invalid.
    """
    pod = parse_yaml(text, file_name, "Pod", convert_scalars=True)
    return load_istio_pod(pod, file_name, profile, warn)


def load_istio_pod(
    pod: Any, file_name: str, profile: Profile | None, warn: Callable[[str], None] | None
) -> Spec | NotIntercepted:
    """Do the same as ``load_pod`` for a parsed manifest. Without a ``profile``, the pod's variables choose it."""
    spec = with_file_name(file_name, lambda: spec_from_pod(pod, profile=profile))
    if isinstance(spec, NotIntercepted):
        return spec
    if warn is not None:
        for warning in pod_warnings(pod):
            warn(f"{file_name}: {warning}")
    return limit_families(spec, istio_families(address_facts(pod), dual_stack=is_dual_stack_pod(pod)))


def address_facts(pod: dict[str, Any]) -> Facts:
    """Return the address families in the pod's status. A pod that hasn't started has none."""
    families = {address.family for address in status_addresses(pod, "podIP")}
    return Facts(global_ipv4=4 in families, global_ipv6=6 in families)


def status_addresses(pod: dict[str, Any], key: Literal["podIP", "hostIP"]) -> tuple[Cidr, ...]:
    """Return the valid addresses of a pod or its node, from the field ``key`` of its status and from its plural."""
    status = pod.get("status")
    if not isinstance(status, dict):
        return ()
    texts = [status.get(key)]
    if isinstance(entries := status.get(f"{key}s"), list):
        texts += [entry.get("ip") for entry in entries if isinstance(entry, dict)]
    addresses = []
    for text in texts:
        if isinstance(text, str):
            with suppress(InvalidValue):
                family, number = parse_address(text)
                addresses.append(Cidr(family, number, ADDRESS_BITS[family]))
    return tuple(dict.fromkeys(addresses))


def load_kuma(text: str, file_name: str) -> Translation:
    """Translate a Kuma transparent-proxy configuration. Raises SpecError if it is invalid."""
    document = parse_yaml(text, file_name, "configuration", convert_scalars=False)
    return with_file_name(file_name, lambda: translate(document))


def parse_yaml(text: str, file_name: str, content_name: str, *, convert_scalars: bool) -> Any:
    """Parse text that contains exactly one YAML document, or raise SpecError.

    ``content_name``, such as "Pod", is used in error messages. Without ``convert_scalars``, numbers and booleans stay
    strings.
    """
    try:
        documents = load_documents(text, convert_scalars=convert_scalars)
    except LimitExceeded as error:
        raise SpecError(f"{file_name}: {error}; check that the file contains a {content_name}") from None
    except yaml.MarkedYAMLError as error:
        last_line = len(text.splitlines())  # libyaml reports the end of the file on the line after it
        line = f":{min(error.problem_mark.line + 1, last_line)}" if error.problem_mark else ""
        reason = error.problem or error.context
        raise SpecError(
            f"{file_name}{line}: invalid YAML ({reason}); check that the file contains a {content_name}"
        ) from None
    except yaml.YAMLError as error:
        reason = printable(str(error).splitlines()[0], 160)
        raise SpecError(
            f"{file_name}: invalid YAML ({reason}); check that the file contains a {content_name}"
        ) from None
    if len(documents) != 1:
        message = f"file has {len(documents)} YAML documents" if documents else "file is empty"
        raise SpecError(f"{file_name}: {message}: expected exactly one {content_name}")
    return documents[0]


def with_file_name(file_name: str, load: Callable[[], T]) -> T:
    """Return ``load()``. If the call raises SpecError, prefix each problem with the file name."""
    try:
        return load()
    except SpecError as error:
        raise SpecError([f"{file_name}: {problem}" for problem in error.problems]) from None
