"""What differs when meshnet runs from the executable or the Debian package, which bring their own Python."""

import sys

IMAGE_PREFIX = "/opt/meshnet/venv"
"""Where scripts/Containerfile installs meshnet."""

EXTRAS_DIRECTORY = "/usr/local/lib/meshnet"
"""For optional packages that the system doesn't offer. scripts/pack/sitecustomize.py imports them from here."""


def command() -> str:
    """Return the path of the packed command that started this process, or "" if meshnet was installed with pip."""
    return str(sys._xoptions.get("meshnet", ""))  # set by scripts/pack/command.c


def install_hint(package: str) -> str:
    """Return how to make an optional Python package available to the packed command."""
    if package == "python-iptables":  # it is compiled for one interpreter
        return "the packed meshnet cannot load it. Use --backend iptables-legacy, or install meshnet with pip"
    with_pip = f"pip install --target {EXTRAS_DIRECTORY} {package}"
    return f"apt-get install python3-scapy, or {with_pip}" if package == "scapy" else with_pip
