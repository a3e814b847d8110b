"""Load a spec."""

from __future__ import annotations

from meshnet.model.spec import Spec
from meshnet.observe.files import File, read_text
from meshnet.spec.load import load_text


def load(file: File) -> Spec:
    """Load a spec from a YAML or JSON file, or from standard input if ``file`` is ``-``.

    Raises SpecError if the spec is invalid. The error lists every problem with its line number.

        spec = meshnet.load("pod.yaml")
        print(spec.inbound.port)
    """
    return load_text(*read_text(file, "spec"))
