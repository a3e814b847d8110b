"""Stand-ins for what real nodes have: routed pod networks, kernels without a feature, and Calico's chains."""

import os
import sys
from pathlib import Path

import pytest

from tests.running import run_command

pytestmark = [pytest.mark.root, pytest.mark.slow]

PRELUDE = """
mount -t tmpfs tmpfs /run; cd /run; ip link set lo up
printf 'apiVersion: meshnet/v1\\nkind: Interception\\n' >spec.yaml
"""
ROUTED_POD = """
echo 'inbound: {excludeSources: [node]}' >>spec.yaml
sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.default.accept_dad=0
ip link add first up type veth peer name second; ip link set second up
ip addr add 10.98.0.1/24 dev first; ip addr add fd98::1/64 dev first nodad; ip addr add 10.99.0.1/24 dev second
ip netns add pod; ip link add cali0 up type veth peer name eth0 netns pod
ip addr add 169.254.1.1/32 dev cali0 scope link; ip addr add fe80::1/64 dev cali0 nodad
ip route add 10.97.0.2 dev cali0 src 10.98.0.1; ip route add fd97::2 dev cali0
ip netns exec pod sh -ec 'sysctl -qw net.ipv6.conf.eth0.accept_dad=0; ip link set lo up; ip link set eth0 up
  ip addr add 10.97.0.2/32 dev eth0; ip addr add fd97::2/128 dev eth0 nodad
  ip route add 169.254.1.1 dev eth0; ip route add default via 169.254.1.1; ip route add default via fe80::1 dev eth0'
"""
LIBRARY = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/netlink.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>

static int lacks(const char *module) { return strstr(getenv("LACKS"), module) != NULL; }

/* Makes each request for a lacking feature ask for one that no kernel has. */
static void spoil(int fd, struct nlmsghdr *message, int length) {
    int domain = 0, protocol = 0;
    socklen_t size = sizeof domain;
    getsockopt(fd, SOL_SOCKET, SO_DOMAIN, &domain, &size);
    getsockopt(fd, SOL_SOCKET, SO_PROTOCOL, &protocol, &size);
    for (; domain == AF_NETLINK && NLMSG_OK(message, length); message = NLMSG_NEXT(message, length)) {
        unsigned char *body = NLMSG_DATA(message);
        if (protocol == NETLINK_SOCK_DIAG && lacks(body[1] == 6 ? "tcp_diag" : "udp_diag")) body[1] = 250;
        if (protocol != NETLINK_NETFILTER) continue;
        if (message->nlmsg_type >> 8 == 8 && lacks("cttimeout")) message->nlmsg_type |= 0xf000;
        if (message->nlmsg_type != (10 << 8 | 6)) continue;  /* NFT_MSG_NEWRULE */
        int is_xt = memmem(body, NLMSG_PAYLOAD(message, 0), "match", 6) != NULL;
        const char *names[][2] = {{is_xt ? "xt_socket" : "nft_socket", "socket"}, {"nft_fib", "fib"}};
        for (int i = 0; i < 2; i++) {
            char *name = memmem(body, NLMSG_PAYLOAD(message, 0), names[i][1], strlen(names[i][1]) + 1);
            if (name && lacks(names[i][0])) name[0] = 'q';
        }
    }
}

ssize_t send(int fd, const void *data, size_t length, int flags) {
    spoil(fd, (void *)data, length);
    return ((typeof(send) *)dlsym(RTLD_NEXT, "send"))(fd, data, length, flags);
}

ssize_t sendmsg(int fd, const struct msghdr *header, int flags) {
    for (size_t i = 0; i < header->msg_iovlen; i++) spoil(fd, header->msg_iov[i].iov_base, header->msg_iov[i].iov_len);
    return ((typeof(sendmsg) *)dlsym(RTLD_NEXT, "sendmsg"))(fd, header, flags);
}
"""
NO_MODULE_LIST = """
if [ -e /proc/modules ]; then mount --bind /dev/null /proc/modules; fi
if [ -d /lib/modules ]; then mount -t tmpfs tmpfs /lib/modules; fi
"""


def shell(script, **variables):
    """Run a script on a node of its own, and return all its output."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"
    argv = ("unshare", "-mnpf", "--mount-proc", "--kill-child", "sh", "-ec", f"exec 2>&1\n{PRELUDE}{script}")
    result = run_command(argv, env=os.environ | {"PATH": path} | variables)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    path = tmp_path_factory.mktemp("kernel") / "lacks.so"
    run_command(("gcc", "-shared", "-fPIC", "-o", path, "-xc", "-", "-ldl"), input=LIBRARY, check=True)
    return str(path)


@pytest.mark.parametrize("prefix", ["", "setpriv --bounding-set -net_raw"])
def test_an_init_container_asks_a_routed_node_for_its_addresses(prefix):
    command = f"ip netns exec pod {prefix} meshnet-init --spec spec.yaml --native-nftables"
    assert "node is 10.99.0.1, 10.98.0.1, fd98::1 (" in shell(ROUTED_POD + command, MESHNET_NODE_IPS="10.99.0.1")


def test_the_first_pod_gets_the_bridges_tentative_address():
    script = """
    echo 'inbound: {excludeSources: [node]}' >>spec.yaml
    ip link add uplink up type veth peer name peer; ip link set peer up; ip addr add fd77::11/64 dev uplink nodad
    ip netns add pod; ip link add cni0 up type veth peer name eth0 netns pod
    ip netns exec pod sh -ec 'ip link set lo up; ip link set eth0 up; ip addr add fd44::2/64 dev eth0 nodad'
    sysctl -qw net.ipv6.conf.cni0.dad_transmits=200; ip addr add fd44::1/64 dev cni0
    meshnet-init --spec spec.yaml --network-namespace pod
    """
    assert "node is fd44::1 (" in shell(script)


@pytest.mark.parametrize(
    ("lacks", "options", "expected"),
    [
        pytest.param("xt_socket", "", "using nftables", id="Kata"),
        pytest.param("nft_socket nft_fib", "", "applied", id="Azure Linux"),
        pytest.param("nft_socket", "--native-nftables || true", "--force-iptables-binary nft", id="Flatcar"),
        pytest.param("nft_fib", "--native-nftables", "skipped the rules against the port clash", id="COS"),
        pytest.param("cttimeout", "", "allowedUnsafeSysctls", id="Talos"),
    ],
)
def test_a_missing_module_costs_only_what_needs_it(library, lacks, options, expected):
    script = f"""{NO_MODULE_LIST}
    mount --bind /proc/sys /proc/sys; mount -o remount,bind,ro /proc/sys
    LD_PRELOAD={library} meshnet-init --spec spec.yaml {options}
    """
    output = shell(script, LACKS=lacks)
    assert expected in output and "--backend" not in output


def test_without_sock_diag_the_same_sockets_are_found(library):
    program = """
import socket
from meshnet.core.kernel import netns
from meshnet.core.kernel.netlink import sockets
from meshnet.core.kernel.netlink.client import Netlink
proxy = socket.create_server(("::", 15006), family=socket.AF_INET6, dualstack_ipv6=True)
proxy.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
resolver = socket.socket(type=socket.SOCK_DGRAM)
resolver.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 7)
resolver.bind(("127.0.0.1", 53))
client = socket.create_connection(("127.0.0.1", 15006), source_address=("127.0.0.1", 0))
namespace = netns.open_namespace(netns.CURRENT_NAMESPACE)
print(sorted(map(repr, sockets.read_listeners(namespace).values())))
print([(one.peer_port, one.outgoing) for one in sockets.read_connections(namespace, ()).values()])
with Netlink(sockets.SOCK_DIAG, "sockets") as netlink:
    for transport, port in (("tcp", 15006), ("udp", 53), ("udp", 54)):
        print(sockets.find_listener(netlink, transport, 4, bytes((127, 0, 0, 1)), port))
"""
    script = f'LD_PRELOAD={library} {sys.executable} -c "$PROGRAM"'
    complete, lacking = (shell(script, PROGRAM=program, LACKS=lacks) for lacks in ("", "tcp_diag udp_diag"))
    assert lacking == complete and "transparent=True" in complete


def test_init_needs_no_root():
    capabilities = "+net_admin,+net_raw,+dac_read_search"  # the last, because the checkout may be private
    hidden = "import meshnet.core.kernel.netfilter.detect as d; d.legacy_needs_root = lambda _: True"
    script = f"""
    setpriv --reuid 65534 --regid 65534 --clear-groups --inh-caps {capabilities} --ambient-caps {capabilities} \\
      {sys.executable} -c '{hidden}; from meshnet.init.main import run; run()' -i '*' -b '*'
    iptables-nft-save
    """
    output = shell(script)
    assert "only root can list its tables" in output and "to-ports 15006" in output


def test_explain_follows_calicos_nftables_rules():
    script = """
    sysctl -qw net.ipv4.ip_forward=1
    ip link add cali1 up type veth peer name cali2; ip link set cali2 up
    ip addr add 10.99.1.1/24 dev cali1; ip addr add 10.99.2.1/24 dev cali2
    nft -f - <<END
    table ip calico {
      chain filter-cali-tw-cali2 { tcp dport 80 accept; drop comment "cali:x; Drop if no policies passed packet"; }
      chain filter-FORWARD { type filter hook forward priority 0; oifname cali2 jump filter-cali-tw-cali2; }
      chain nat-POSTROUTING { type nat hook postrouting priority 100; fib saddr . oif type != local masquerade; }
    }
END
    for port in 80 81; do meshnet explain --in --iface cali1 --from 10.99.1.2 --to 10.99.2.2:$port || true; done
    """
    allowed, _, denied = shell(script).partition("\ndropped")
    assert allowed.startswith("direct") and "10.99.2.1" in allowed
    assert "NetworkPolicy denies" in " ".join(denied.split()) and "NetworkPolicy" not in allowed
