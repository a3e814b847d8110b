"""Regenerate docs/reference/spec.md. A test fails if that file is out of date."""

from __future__ import annotations

from pathlib import Path

from meshnet.spec.reference import render_reference

if __name__ == "__main__":
    Path(__file__).parent.parent.joinpath("docs", "reference", "spec.md").write_text(
        render_reference(), encoding="utf-8"
    )
