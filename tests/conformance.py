"""Load other projects' files from $MESHNET_CONFORMANCE.

The conformance tests compare meshnet with other projects' test data, which is not part of this repository.

- `istio-iptables`, `istio-nftables`, `istio-cni`, `istio-ambient`: The golden rule files of those components in Istio,
  github.com/istio/istio (Apache-2.0). A `cases.json` restates the settings of each Go test case.
- `istio-pods`: Workloads as Istio's injector writes them.
- `iptables-save`, `iptables-save-more`: What the installer of Kuma, github.com/kumahq/kuma (Apache-2.0) leaves on
  various distributions.
- `cni-conflist`: CNI configurations as found on nodes, good and broken.
- `original-source`: The rule dumps behind the measurements in `meshnet/lab/loading/history.yaml`.
"""

from __future__ import annotations

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
FOLDER = Path(os.environ.get("MESHNET_CONFORMANCE") or "/nonexistent")


def present() -> bool:
    """A wrong path counts as present, so that its tests fail instead of being skipped."""
    return bool(os.environ.get("MESHNET_CONFORMANCE"))


def files(directory: str, pattern: str = "*") -> list[Path]:
    """Return the matching files in a directory.

    If there are none, return a nonexistent path, so that a parametrised test fails instead of being skipped.
    """
    return sorted((FOLDER / directory).glob(pattern)) or [FOLDER / directory / "absent"]


def golden(path: Path) -> dict[int, str]:
    """Split a golden file by IP family. The IPv4 tables come first, and the first repeated table starts IPv6."""
    lines: dict[int, list[str]] = {4: [], 6: []}
    family, table_headers = 4, set()
    for line in path.read_text(encoding="utf-8").splitlines():
        if line.startswith("*"):
            family = 6 if line in table_headers else family
            table_headers.add(line)
        if line not in ("iptables-save", "ip6tables-save"):  # commands that the installer ran, not rules
            lines[family].append(line)
    return {family: "\n".join(text) for family, text in lines.items() if text}


def saved() -> list[tuple[str, int, str]]:
    """Return every rule set in the conformance files as ``(name, family, text)``."""
    dumps = [
        (path.name, 6 if "ip6tables" in path.name else 4, path)
        for directory, pattern in (("iptables-save", "*.txt"), ("original-source", "*.v4"))
        for path in files(directory, pattern)
    ]
    texts = [(name, family, path.read_text(encoding="utf-8") if path.exists() else "") for name, family, path in dumps]
    for directory in ("istio-iptables", "istio-cni"):
        for path in files(directory, "*.golden"):
            if path.exists():
                texts += [(f"{directory}/{path.name}", family, text) for family, text in golden(path).items()]
    return texts
