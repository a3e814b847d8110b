"""A manifest's text and its objects."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from meshnet.core.model.errors import UsageError
from meshnet.kube.inject.yaml_edit import edit_documents
from meshnet.kube.inject.yaml_tree import HINT, TooManyValues, parse_documents

SPACE = re.compile(r"\s*")


class Manifest:
    """YAML documents, or JSON values one after the other. An empty document is None."""

    def __init__(self, text: str, name: str) -> None:
        self.text = text.removeprefix("\ufeff")
        self.name = name
        try:
            self._values = list(_json_values(self.text))
        except (ValueError, RecursionError):  # YAML's flow style starts with a brace too
            self._values = []
        self._roots = [] if self._values else parse_documents(self.text, name)
        self.documents: list[Any] = [data for _, _, data in self._values] or [root.data for root in self._roots]

    def with_documents(self, documents: list[Any]) -> Manifest:
        """Raises UsageError, rather than return a text that means something else."""
        if documents == self.documents:
            return self
        text = self._edit_json(documents) if self._values else edit_documents(self.text, self._roots, documents)
        try:
            edited = Manifest(text, self.name)
        except TooManyValues:
            raise
        except UsageError:
            edited = self
        if edited.documents != documents:
            raise UsageError(
                f"{self.name}: cannot edit this YAML without changing its meaning",
                "simplify it first with: kubectl create --dry-run=client -o yaml -f FILE",
            )
        return edited

    def require_objects(self) -> None:
        for number, document in enumerate(self.documents, 1):
            if document is not None and not (isinstance(document, dict) and isinstance(document.get("kind"), str)):
                raise UsageError(f"{self.name}: document {number} is not a Kubernetes object: it has no kind", HINT)
        if not any(self.documents):
            raise UsageError(f"{self.name} has no Kubernetes objects", HINT)

    def _edit_json(self, documents: list[Any]) -> str:
        parts = []
        position = 0
        for (start, end, old), new in zip(self._values, documents, strict=True):
            original = self.text[start:end]
            if old != new:
                indent = re.match(r"\{\r?\n([ \t]*)", original)
                is_compact = not indent and '": ' not in original
                text = json.dumps(
                    new,
                    indent=indent[1] if indent else None,
                    separators=(",", ":") if is_compact else None,
                    ensure_ascii=original.isascii(),
                )
                parts += [self.text[position:start], text.replace("\n", "\r\n") if "\r\n" in original else text]
                position = end
        return "".join(parts) + self.text[position:]


def _json_values(text: str) -> Iterator[tuple[int, int, Any]]:
    decoder = json.JSONDecoder()
    end = 0
    while (space := SPACE.match(text, end)) and space.end() < len(text):
        data, end = decoder.raw_decode(text, space.end())
        yield space.end(), end, data
