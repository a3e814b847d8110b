"""The entry point of ``python -m meshnet`` and of the ``meshnet`` console script."""

from __future__ import annotations

import sys


def run() -> None:
    """Run the CLI, and exit cleanly on Ctrl-C even while it is still being imported."""
    try:
        from meshnet.cli.main import run as run_cli

        run_cli()
    except KeyboardInterrupt:
        sys.stderr.write("meshnet: interrupted\n")
        sys.exit(130)  # 128 + SIGINT


if __name__ == "__main__":
    run()
