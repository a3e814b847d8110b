"""What the namespace that this thread is in says about itself."""

from __future__ import annotations

from meshnet.kernel.container_files import read_file
from meshnet.kernel.netns import NamespaceRef
from meshnet.kernel.rtnetlink import addresses
from meshnet.model.cidr import Cidr, parse_address
from meshnet.model.errors import InvalidValue
from meshnet.model.facts import MAX_RESOLVERS, Facts

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family


def gather_facts(place: NamespaceRef) -> Facts:
    """Families, global addresses, resolvers. IPv4 is always there; IPv6 when any interface has an address."""
    inet, inet6 = addresses(4), addresses(6)
    families: tuple[Family, ...] = (4, 6) if inet6 else (4,)
    reachable, reachable6 = (any(item.is_reachable for item in seen) for seen in (inet, inet6))
    path, text = _resolv_conf(place)
    return Facts(families, reachable, reachable6, _nameservers(text), path)


def _resolv_conf(place: NamespaceRef) -> tuple[str, str]:
    """Return the path and the text of the resolv.conf that processes of the namespace use."""
    if place.kind == "pid":
        root = f"/proc/{place.text}/root"
        return f"{root}/etc/resolv.conf", _read(root, "/etc/resolv.conf")
    if place.kind == "name":  # ip-netns(8) mounts this file over /etc/resolv.conf
        path = f"/etc/netns/{place.text}/resolv.conf"
        if text := _read("/", path):
            return path, text
    return "/etc/resolv.conf", _read("/", "/etc/resolv.conf")


def _nameservers(text: str) -> tuple[Cidr, ...]:
    """resolv.conf(5): ``nameserver ADDRESS``; a scope behind ``%`` says by which link, not who."""
    found: list[Cidr] = []
    for line in text.splitlines():
        words = line.split()
        if len(words) < 2 or words[0] != "nameserver":
            continue
        try:
            family, address = parse_address(words[1].partition("%")[0])
        except InvalidValue:
            continue  # the resolver library passes over such a line too
        block = Cidr(family, address, 32 if family == 4 else 128)
        if block not in found:
            found.append(block)
        if len(found) == MAX_RESOLVERS:
            break
    return tuple(found)


def _read(root: str, path: str) -> str:
    try:
        return read_file(root, path).decode("utf-8", "replace")
    except OSError:
        return ""
