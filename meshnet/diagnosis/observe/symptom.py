"""Read doctor's ``--from`` and ``--to``."""

from __future__ import annotations

import pwd
import re
from contextlib import suppress
from dataclasses import replace

from meshnet.core.kernel import debug
from meshnet.core.kernel.engines import find_container
from meshnet.core.kernel.netlink.neighbours import sender_mac
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model import arguments
from meshnet.core.model.cidr import Family, parse_address
from meshnet.core.model.errors import InvalidValue, MeshnetError, UsageError
from meshnet.core.model.hostname import normalise_host_name
from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.model.text import printable
from meshnet.diagnosis.observe.proxies.config import parse_port

MAX_UID = 0xFFFFFFFE


def parse_symptom(source: str | int | None, to: str | None, *, udp: bool, is_live: bool) -> Symptom | None:
    """A user's name needs ``is_live``, because a file may come from a machine with other users."""
    if source is None and to is None and not udp:
        return None
    if source is None or to is None:
        raise UsageError("a connection needs both --from and --to", "for example: --from 10.0.0.7 --to 203.0.113.9:443")
    text = str(source) if type(source) is int else source
    arguments.check_text("source", text)
    arguments.check_text("to", to)
    if destination_name(to):  # the caller replaces this address
        family: Family = 6 if ":" in str(text) else 4
        to = f"{'[::]' if family == 6 else '0.0.0.0'}:{to.rpartition(':')[2]}"  # noqa: S104
    family, destination, port = _parse_destination(to)
    symptom = Symptom(family, "udp" if udp else "tcp", destination, port)
    if not re.fullmatch(r"\d+\.[\d./]*|.*:.*", str(text)):
        if is_live and (address := _container_address(str(text), family)) is not None:
            return replace(symptom, source=address)
        uid, gid = _find_user(str(text), is_live)
        return replace(symptom, uid=uid, gid=gid)
    source_family, address = parse_address(str(text).strip("[]"))
    if source_family != family:
        raise InvalidValue(f"--from is an IPv{source_family} address, but --to is IPv{family}", "use one family")
    return replace(symptom, source=address)


def destination_name(to: str | None) -> str | None:
    """Return the name in ``NAME:PORT``, or None for anything else."""
    host, _, port = (to or "").rpartition(":")
    return normalise_host_name(host) if parse_port(port) else None


def _parse_destination(text: str) -> tuple[Family, int, int]:
    host, _, port_text = text.rpartition(":")
    port = parse_port(port_text)
    error = InvalidValue(
        f"invalid --to {printable(text)}",
        "use a host and a port: 10.0.0.7:80, [fd00::7]:80 or example.org:443; for UDP, add --udp",
    )
    if not port or (":" in host and not host.startswith("[")):
        raise error
    try:
        return *parse_address(host.strip("[]")), port
    except InvalidValue:
        raise error from None


def _container_address(name: str, family: Family) -> int | None:
    """Return the address of the container with this name, unless a user has the name too."""
    with suppress(KeyError, ValueError):
        if name.isdecimal() or pwd.getpwnam(name):
            return None
    try:
        container = find_container(name)
    except MeshnetError as error:
        debug.log_discarded(error)
        return None
    addresses = [
        address.network for network in container.networks for address in network.addresses if address.family == family
    ]
    if not addresses:
        raise InvalidValue(f"container {printable(name)} has no IPv{family} address", "pass the uid of its program")
    return addresses[0]


def _find_user(text: str, is_live: bool) -> tuple[int, int]:
    hint = "pass the client's address, or the uid of a local program"
    is_number = re.fullmatch(r"[0-9]{1,10}", text) is not None and int(text) <= MAX_UID
    if is_live:
        try:
            user = pwd.getpwuid(int(text)) if is_number else pwd.getpwnam(text)
        except (KeyError, ValueError):
            hint = f"this machine has no such user or container; {hint}"
        else:
            return user.pw_uid, user.pw_gid
    if not is_number:
        raise InvalidValue(f"invalid --from {printable(text)}", hint)
    return int(text), int(text)


def with_source_mac(symptom: Symptom | None, namespace: Namespace) -> Symptom | None:
    """Add the client's MAC address, if the kernel knows it."""
    if symptom is None or symptom.source is None:
        return symptom
    with debug.suppress(OSError, MeshnetError), namespace.entered():
        return replace(symptom, source_mac=sender_mac(symptom.family, symptom.source))
    return symptom
