"""The behaviour of the programs that firewall scripts call."""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import Enum, auto

from meshnet.core.model.value import value
from meshnet.simulate.readers.shell.expansion import MAY_SPLIT
from meshnet.simulate.readers.shell.state import Status

TOOL = re.compile(r"ip6?tables(?:-legacy|-nft)?(?:-save|-restore)?|nft|ipset")
TOOL_IN_TEXT = re.compile(rf"(?<![\w.-])(?:{TOOL.pattern})(?![\w./-])")
TOOL_CALL = re.compile(rf"{TOOL_IN_TEXT.pattern}(?:\W*+$|\W++(?<=-)|\s++(?:[<$\0]|add|insert|delete|flush|rule))")
PROGRAM_DIRECTORY = re.compile(r"(?:/usr(?:/local)?|/opt|/system|/run/current-system/sw)?/s?bin")
SHELLS = {"sh": "sh", "dash": "sh", "ash": "sh", "bash": "bash"}
COMMON_SETTING = re.compile(r"net[./]ipv[46][./](?:ip_forward|ip_nonlocal_bind|conf[./](?:all|default|lo)[./]\w++)")
LOCAL_ROUTING = re.compile(r"(?:-[46] )?(?:rule add fwmark |route (?:add|replace) local \S++ dev lo\b|link set lo up)")


class Kind(Enum):
    RELIABLE = auto()  # succeeds on any host
    SETUP = auto()  # may fail, but the script expects it to succeed
    QUERY = auto()  # its status is an answer
    WRITER = auto()  # changes rules in ways that the text doesn't show
    STOPPER = auto()  # removes the rules of a firewall service
    SAVER = auto()  # saves the current rules for that service
    LOADER = auto()  # loads the saved rules
    RUNNER = auto()  # runs commands that the text doesn't show


PROXIES = (
    "envoy", "haproxy", "nginx", "squid", "redsocks", "xray", "v2ray", "clash", "ss-redir", "mitmproxy", "mitmdump",
    "dnsmasq", "tor",
)  # fmt: skip
_NAMES = {
    Kind.RELIABLE: "sleep date logger hostname uname sync clear pwd wait dirname basename",
    Kind.SETUP: """
        modprobe depmod insmod sysctl mkdir touch chmod chown cp mv rm ln install mount useradd adduser groupadd
        apt apt-get yum dnf apk opkg pacman zypper update-rc.d chkconfig rc-update tc ethtool ifconfig route brctl
        bridge conntrack wg setcap curl wget cat tee sed awk cut tr sort uniq head tail wc id whoami tput cd umask
        ulimit ip systemctl service netfilter-persistent log_daemon_msg log_end_msg log_action_msg ss netstat
    """,
    Kind.QUERY: """
        grep egrep fgrep ping ping6 nc ls stat lsmod pgrep pidof ps getent dig host nslookup kill pkill killall rmmod
        diff cmp jq readlink realpath which type hash dpkg rpm man whereis journalctl dmesg tcpdump""",
    Kind.WRITER: """
        ufw firewall-cmd iptables-apply ip6tables-apply ferm shorewall firehol fw3 fw4 csf wg-quick istio-iptables
        fail2ban-client xtables-multi xtables-nft-multi xtables-legacy-multi reboot""",
}
KINDS = {name: kind for kind, names in _NAMES.items() for name in names.split()}
STATUSES = {Kind.RELIABLE: Status.OK, Kind.QUERY: Status.UNKNOWN, None: Status.UNKNOWN}
FIREWALL_SERVICE = re.compile(r"ip6?tables|nftables|netfilter|firewall|ufw|ferm|shorewall")
SERVICE_WITH_RULES = re.compile(r"docker|fail2ban|wg-quick|libvirt")
SERVICE_MANAGERS = ("systemctl", "service", "netfilter-persistent", "rc-service", "invoke-rc.d")
FIREWALL_VERBS = {
    Kind.STOPPER: {"stop", "flush"},
    Kind.LOADER: {"start", "restart", "reload", "force-reload", "try-restart", "--now"},
    Kind.SAVER: {"save"},
    Kind.QUERY: {"status", "is-active", "is-enabled"},
}
FAILING_FORMS = {
    **dict.fromkeys(("rm", "mkdir", "cat"), re.compile(r"[^-].*")),
    **dict.fromkeys(("ifconfig", "id"), re.compile(r"\S++")),
    "sleep": re.compile(r"(?![0-9.\0\x01]|infinity).*"),
}
"""Arguments with which a program often fails, such as rm without -f."""
RUNNING_FORMS = {"awk": re.compile(r'system *\(|\| *"'), "sed": re.compile(r"[/;]e\b(?!/)")}
IP_CHANGES = frozenset(("add", "replace", "set", "append", "change", "flush"))


@value
class Wrapper:
    """A program that runs its arguments. It has ``flags``, ``options`` with a value, and ``operands`` of its own."""

    flags: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    operands: int = 0


WRAPPERS = {
    "sudo": Wrapper(("-E", "-n", "-H", "-S", "-i", "-s")),
    "doas": Wrapper(("-n",)),
    "env": Wrapper(("-i",), ("-u",)),
    "time": Wrapper(("-p",)),
    "timeout": Wrapper(("--foreground", "--preserve-status"), ("-s", "-k"), 1),
    "nice": Wrapper((), ("-n",)),
    "nohup": Wrapper(),
    "busybox": Wrapper(),
}
REMOTE_WRAPPERS = ("nsenter", "kubectl", "oc", "docker", "podman", "ssh")


def program_name(word: str) -> str:
    """Return a program's name without a standard directory. Any other path is returned unchanged."""
    directory, _, name = word.rpartition("/")
    return name if PROGRAM_DIRECTORY.fullmatch(directory) else word


def is_tool_path(text: str) -> bool:
    return text.startswith(("/sbin/", "/usr/sbin/")) and bool(TOOL.fullmatch(program_name(text)))


def find_tool(words: Sequence[str]) -> tuple[str, list[str]]:
    """Return the first firewall program that the words mention, and the words after it. The name is "" if none."""
    for index, word in enumerate(words):
        if TOOL.fullmatch(name := word.rpartition("/")[2]):
            return name, list(words[index + 1 :])
    return "", []


def unwrap(name: str, arguments: list[str]) -> list[str] | None:
    """Return the command that a wrapper such as sudo runs, or None if an option may change its effect."""
    wrapper = WRAPPERS[name]
    position = 0
    while position < len(arguments) and (word := arguments[position]).startswith("-"):
        is_root = name in ("sudo", "doas") and arguments[position : position + 2] == ["-u", "root"]
        if word not in (*wrapper.flags, *wrapper.options, "--") and not is_root:
            return None
        position += 2 if word in wrapper.options or is_root else 1
    position += wrapper.operands
    while position < len(arguments) and re.match(r"\w++=", arguments[position].lstrip(MAY_SPLIT)):
        position += 1
    return arguments[position:]


def remote_command(name: str, arguments: list[str]) -> int | None:
    """Return where the command starts that runs on another host or in another namespace, or None if there is none."""
    if name == "ip" and arguments[:2] == ["netns", "exec"]:
        return 3 if arguments[3:] else None
    if name not in REMOTE_WRAPPERS:
        return None
    for index, word in enumerate(arguments):
        inner = program_name(word.partition(" ")[0])
        if TOOL.fullmatch(inner) or inner in (*SHELLS, "sudo", "echo", "printf", "xargs"):
            return index
    return None


def _classify_service(name: str, words: set[str]) -> Kind | None:
    text = " ".join((name, *words))
    if FIREWALL_SERVICE.search(text):
        if "--now" in words and "enable" not in words:
            return Kind.STOPPER
        return next((kind for kind, verbs in FIREWALL_VERBS.items() if words & verbs), Kind.SETUP)
    if words & FIREWALL_VERBS[Kind.QUERY]:
        return Kind.QUERY
    return None if SERVICE_WITH_RULES.search(text) else Kind.SETUP


def prepares_kernel(words: list[str]) -> bool:
    """Return whether a command loads a module or changes a setting, as opposed to asking about one."""
    name, *arguments = words[words[:1] == ["sudo"] :] or [""]
    operands = [word for word in arguments if word not in ("-q", "-a", "-v", "-w", "-qw")]
    form = {"modprobe": r"\w[\w=,-]*+", "sysctl": r"net[./][\w./-]++=.++"}.get(program_name(name))
    return form is not None and bool(operands) and all(re.fullmatch(form, word) for word in operands)


def classify(name: str, arguments: list[str]) -> Kind | None:
    """Return what a program does with these arguments, or None for a program that isn't known."""
    words = set(arguments)
    text = " ".join(arguments)
    if name in SERVICE_MANAGERS or name.startswith("/etc/init.d/"):
        return _classify_service(name, words)
    if name in ("ufw", "firewall-cmd") and text.startswith(("status", "disable", "--list", "--state")):
        return Kind.STOPPER if "disable" in words else Kind.QUERY
    if name == "ip":
        if LOCAL_ROUTING.match(text):
            return Kind.RELIABLE
        return Kind.SETUP if words & IP_CHANGES else Kind.QUERY
    if name == "sysctl":
        settings = words - {"-w", "-q", "-qw"}
        if settings and all(COMMON_SETTING.fullmatch(word.partition("=")[0]) for word in settings):
            return Kind.RELIABLE
    if name in FAILING_FORMS and FAILING_FORMS[name].fullmatch(text):
        return Kind.QUERY
    if name in RUNNING_FORMS and RUNNING_FORMS[name].search(text):
        return Kind.RUNNER
    if name.rpartition("/")[2] in PROXIES:
        return Kind.SETUP
    is_script = "/" in name or name.endswith(".sh")
    return KINDS.get(name, Kind.RUNNER if is_script else None)
