"""Skip the tests that this machine can't run, and say in one line which and why.

A test whose ``needs`` mark names something outside LIGHT gets the mark ``heavy``, and so moves to `make test-slow`.
With MESHNET_TEST_STRICT=1, a skip is a failure. The conformance suite stays optional even then, and so does the one
program that MESHNET_TEST_OPTIONAL names. A call of ``needs`` inside a test comes too late to make the test heavy.
"""

import functools
import importlib.util
import os
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from meshnet.core.kernel import cgroups
from meshnet.core.kernel.process.run import find_program
from meshnet.core.kernel.release import linux_version
from meshnet.core.model.errors import MissingToolError
from meshnet.lab.testbed.installed import ZOOKEEPER_JARS, has_envoy, nginx_stream_module
from tests import conformance

ROOT = "root with full capabilities"
CONFORMANCE = "MESHNET_CONFORMANCE"
NETFILTER = ("iptables-nft-restore", "iptables-legacy-restore", "nft", "ipset", "ip", "sysctl")
SERVERS = (
    "envoy", "go-mmproxy", "haproxy", "java", "nginx", "nginx-stream", "openssl", "redis-server", "squid", "zookeeper",
)  # fmt: skip
LIGHT = {
    *NETFILTER, "bash", "conntrack", "curl", "dash", "envoy", "gcc", "iptables", "iptables-legacy", "iptables-nft",
    "make", "microsocks", "nsenter", "openssl", "prlimit", "python-iptables", "setpriv", "tinyproxy", "unshare",
    ROOT, "br_netfilter", "cgroup v2", "cgroups in nftables (Linux 5.13)", "user namespaces",
}  # fmt: skip
"""The programs that `make test` installs, and what no package provides."""
# CHOWN, DAC_OVERRIDE, KILL, SETGID, SETUID, SETPCAP, NET_ADMIN, NET_RAW, SYS_PTRACE, SYS_ADMIN
CAPABILITIES = sum(1 << bit for bit in (0, 1, 5, 6, 7, 8, 12, 13, 19, 21))


def _succeeds(*argv):
    return bool(find_program(argv[0])) and subprocess.run(argv, capture_output=True, timeout=60).returncode == 0


def _is_root():
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    has_all_users = Path("/proc/self/uid_map").read_text().split() == ["0", "0", "4294967295"]
    has_capabilities = int(status["CapEff"], 16) & CAPABILITIES == CAPABILITIES
    return os.geteuid() == 0 and has_all_users and has_capabilities and _succeeds("unshare", "-nm", "true")


def _has_nginx_stream():
    try:
        nginx_stream_module()
    except MissingToolError:
        return False
    return True


CHECKS = {
    ROOT: _is_root,
    CONFORMANCE: conformance.present,
    "user namespaces": lambda: _succeeds("unshare", "-Urnm", "mount", "-t", "tmpfs", "none", "/run"),
    "zookeeper": lambda: available("java") and (ZOOKEEPER_JARS / "zookeeper.jar").exists(),
    "envoy": has_envoy,
    "nginx-stream": _has_nginx_stream,
    "br_netfilter": Path("/proc/sys/net/bridge").is_dir,
    "cgroup v2": lambda: os.access(cgroups.mount_point() or "", os.W_OK),
    "cgroups in nftables (Linux 5.13)": lambda: linux_version() >= (5, 13),
    "python-iptables": lambda: importlib.util.find_spec("iptc") is not None,
}


@functools.cache
def available(name):
    """``name`` is a key of CHECKS or a program."""
    return CHECKS[name]() if name in CHECKS else find_program(name) is not None


def needs(*names):
    for name in names:
        if not available(name):
            pytest.skip(name)


def needs_root(item):
    return bool(item.get_closest_marker("root")) or "scratch" in item.fixturenames


def pytest_configure(config):
    config.addinivalue_line("markers", "conformance: reads other projects' files from MESHNET_CONFORMANCE")
    config.addinivalue_line("markers", "root: needs root and the netfilter tools")
    config.addinivalue_line("markers", "needs(*names): needs these programs, or other entries of prerequisites.CHECKS")
    config.addinivalue_line("markers", "heavy: needs a program that only make test-slow installs; set from needs")
    os.environ["PATH"] += ":/usr/sbin:/sbin"  # an ordinary user's PATH lacks the netfilter tools


@pytest.hookimpl(tryfirst=True)  # before ``-m`` is applied
def pytest_collection_modifyitems(items):
    for item in items:
        if not all(LIGHT.issuperset(marker.args) for marker in item.iter_markers("needs")):
            item.add_marker(pytest.mark.heavy)


@pytest.hookimpl(tryfirst=True)  # before any fixture
def pytest_runtest_setup(item):
    if item.get_closest_marker("conformance"):
        needs(CONFORMANCE)
    if needs_root(item):
        needs(ROOT, *NETFILTER)
    for marker in item.iter_markers("needs"):
        needs(*marker.args)
    if "libiptc" in item.name:
        needs("python-iptables")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    try:
        return (yield)
    except MissingToolError as error:  # the testbed looks its servers up itself
        needs(*(server for server in SERVERS if error.message == f"{server} is not installed"))
        raise


def _reason(report):
    return report.longrepr[2].removeprefix("Skipped: ")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    is_skipped = report.skipped and not hasattr(report, "wasxfail")
    optional = (CONFORMANCE, os.environ.get("MESHNET_TEST_OPTIONAL"))
    if is_skipped and os.environ.get("MESHNET_TEST_STRICT") == "1" and _reason(report) not in optional:
        report.outcome, report.longrepr = "failed", f"MESHNET_TEST_STRICT is set, and this test needs {_reason(report)}"
    return report


def pytest_terminal_summary(terminalreporter):
    if reasons := Counter(map(_reason, terminalreporter.stats.get("skipped", ()))):
        counts = ", ".join(f"{reason} ({count})" for reason, count in reasons.most_common())
        terminalreporter.write_line(f"Tests skipped for lack of: {counts}")
