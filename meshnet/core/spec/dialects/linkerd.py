"""Translate linkerd2-proxy-init flags to a Spec (linkerd/linkerd2-proxy-init, proxy-init/cmd/root.go, pkg/iptables).

Linkerd never intercepts connections that the proxy opens, even those to the pod's own address. That is how the proxy
reaches the application. The ``--subnets-to-ignore`` flag excludes inbound connections by their source address.

An id of 0 or -1 counts as unset. ``--ipv6`` selects both families if it is true, IPv4 if it is false, and ``auto`` if
it is omitted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from meshnet.core.model.names import CLOSE_WAIT_SECONDS, INBOUND_PORT, OUTBOUND_PORT
from meshnet.core.model.ports import PortRange, parse_port, parse_port_range
from meshnet.core.model.spec import ALL, Families, Inbound, Outbound, Sidecar, Spec
from meshnet.core.spec import scalars
from meshnet.core.spec.dialects.flags import parse_flags
from meshnet.core.spec.dialects.istio import parse_lenient_cidr
from meshnet.core.spec.dialects.istio_options import parse_go_bool
from meshnet.core.spec.dialects.settings import SettingsReader, Translation
from meshnet.core.spec.nodes import printable

ValueType = Literal["value", "list", "bool"]


@dataclass(frozen=True, slots=True)
class Flag:
    """A linkerd2-proxy-init flag. ``ignored`` flags are accepted but do not affect interception."""

    name: str
    short: str = ""
    value_type: ValueType = "value"
    ignored: bool = False

    @property
    def label(self) -> str:
        return f"--{self.name} (-{self.short})" if self.short else f"--{self.name}"


FLAGS: tuple[Flag, ...] = (
    Flag("incoming-proxy-port", "p"),
    Flag("outgoing-proxy-port", "o"),
    Flag("proxy-uid", "u"),
    Flag("proxy-gid", "g"),
    Flag("ports-to-redirect", "r", "list"),
    Flag("inbound-ports-to-ignore", value_type="list"),
    Flag("outbound-ports-to-ignore", value_type="list"),
    Flag("subnets-to-ignore", value_type="list"),
    Flag("ipv6", value_type="bool"),
    Flag("netns"),
    Flag("timeout-close-wait-secs"),
    Flag("simulate", value_type="bool", ignored=True),
    Flag("use-wait-flag", "w", "bool", ignored=True),
    Flag("iptables-mode", ignored=True),
    Flag("firewall-bin-path", ignored=True),
    Flag("firewall-save-bin-path", ignored=True),
    Flag("log-format", ignored=True),
    Flag("log-level", ignored=True),
)
FLAGS_BY_NAME = {flag.name: flag for flag in FLAGS}

FLAG_BY_FIELD = {
    "sidecar": "--proxy-uid (-u), --proxy-gid (-g)",
    "inbound.port": FLAGS_BY_NAME["incoming-proxy-port"].label,
    "outbound.port": FLAGS_BY_NAME["outgoing-proxy-port"].label,
    "inbound.excludeSources": FLAGS_BY_NAME["subnets-to-ignore"].label,
}


def translate(arguments: Sequence[str]) -> Translation:
    """Translate linkerd2-proxy-init arguments (``argv[1:]``) to a spec. Raises SpecError listing every problem."""
    reader = _FlagReader(arguments)
    inbound_ports = reader.parse_list("ports-to-redirect", _parse_single_port)
    spec = Spec(
        name="linkerd",
        families=_select_families(reader),
        sidecar=Sidecar(reader.get_ids("proxy-uid"), reader.get_ids("proxy-gid")),
        inbound=Inbound(
            mode="redirect",
            port=parse_port_range(reader.require_port("incoming-proxy-port", default=INBOUND_PORT)),
            ports=inbound_ports or ALL,
            exclude_ports=reader.parse_list("inbound-ports-to-ignore", parse_port_range),
            exclude_sources=reader.parse_list("subnets-to-ignore", parse_lenient_cidr),
            tunnel_port=None,
            original_source=False,
            own_pod=False,
        ),
        outbound=Outbound(
            port=reader.require_port("outgoing-proxy-port", default=OUTBOUND_PORT),
            exclude_ports=reader.parse_list("outbound-ports-to-ignore", parse_port_range),
        ),
    )
    if "netns" in reader.values:
        netns = printable(reader.last_value("netns"))
        reader.report("--netns", f"not supported as a Linkerd flag ({netns})", 'move --netns before the "--" separator')
    close_wait_seconds = reader.last_value("timeout-close-wait-secs", default="0")
    is_number = close_wait_seconds.isascii() and close_wait_seconds.isdigit() and len(close_wait_seconds) < 10
    if not is_number or int(close_wait_seconds) > CLOSE_WAIT_SECONDS:  # meshnet raises the timeout to that anyway
        message = f"only 0 to {CLOSE_WAIT_SECONDS} is supported, got {printable(close_wait_seconds)}"
        hint = "remove the flag and set the sysctl net.netfilter.nf_conntrack_tcp_timeout_close_wait in the pod"
        reader.report("--timeout-close-wait-secs", message, hint)
    ignored = tuple(f"--{name}" for name in reader.values if FLAGS_BY_NAME[name].ignored)
    return Translation(reader.validate(spec, FLAG_BY_FIELD), ignored)


def _select_families(reader: _FlagReader) -> Families:
    """Return the families selected by ``--ipv6``. Without the flag, return "auto" to detect them."""
    if "ipv6" not in reader.values:
        return "auto"
    return (4, 6) if reader.get_bool("ipv6") else (4,)


class _FlagReader(SettingsReader):
    """Parses flag values, collecting errors in ``problems``. ``values`` has every occurrence of each flag."""

    def __init__(self, arguments: Sequence[str]) -> None:
        super().__init__()
        self.values: dict[str, list[str]] = {}
        for flag, text in parse_flags(arguments, FLAGS, self.report):
            self.values.setdefault(flag.name, []).append(text)

    def last_value(self, name: str, default: str = "") -> str:
        """Return a flag's value, or ``default`` if it is absent. If the flag is repeated, the last value wins."""
        return self.values.get(name, [default])[-1]

    def require_port(self, name: str, default: int) -> int:
        """Return the value of a required port flag. If it is missing or invalid, report that and return ``default``."""
        flag = FLAGS_BY_NAME[name]
        if name not in self.values:
            self.report(flag.label, "missing required flag", "set it to the port that the proxy listens on")
            return default
        return self.try_parse(flag.label, self.last_value(name), parse_port) or default

    def get_ids(self, name: str) -> tuple[int, ...]:
        """Return ``(id,)`` for a uid or gid flag, or () if it is unset. Linkerd treats 0 and -1 as unset."""
        text = self.last_value(name, default="-1").strip()
        parsed = None if text in ("-1", "0") else self.try_parse(FLAGS_BY_NAME[name].label, text, scalars.parse_id)
        return () if parsed is None else (parsed,)

    def parse_list(self, name: str, parse: Callable[[str], Any]) -> tuple[Any, ...]:
        """Parse the comma-separated items from all occurrences of a flag, dropping invalid and duplicate items."""
        occurrences = [text for text in self.values.get(name, ()) if text]
        items = [item.strip() for text in occurrences for item in text.split(",")]
        parsed = [self.try_parse(FLAGS_BY_NAME[name].label, item, parse) for item in items]
        return tuple(dict.fromkeys(item for item in parsed if item is not None))

    def get_bool(self, name: str) -> bool:
        return bool(self.try_parse(FLAGS_BY_NAME[name].label, self.last_value(name), parse_go_bool))


def _parse_single_port(text: str) -> PortRange:
    """Parse a port number into a range that contains only that port."""
    port = parse_port(text)
    return PortRange(port, port)
