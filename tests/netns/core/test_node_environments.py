"""Stand-ins for what real nodes have: routed pod networks, kernels without a feature, and Calico's chains."""

import json
import os
import re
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
NO_MODULE_LIST = """
if [ -e /proc/modules ]; then mount --bind /dev/null /proc/modules; fi
if [ -d /lib/modules ]; then mount -t tmpfs tmpfs /lib/modules; fi
"""
KERNELS = {
    "Raspberry Pi 5": "udp_diag cttimeout legacy",
    "Talos": "cttimeout legacy",
    "Kata": "xt_socket tcp_diag udp_diag",
    "minikube": "nf_tables ip6table_nat cttimeout tcp_diag udp_diag",
    "Azure Linux, LinuxKit": "nft_socket nft_fib",
    "Flatcar": "nft_socket nft_tproxy",
    "COS": "nft_fib",
}
"""What each kernel lacks, according to its published configuration."""

SERVED_POD = """
ip netns add pod; ip link add cni0 up type veth peer name eth0 netns pod; ip addr add 10.97.0.1/24 dev cni0
ip -n pod link set lo up; ip -n pod link set eth0 up; ip -n pod addr add 10.97.0.2/24 dev eth0
ip -n pod route add default via 10.97.0.1
pod() { ip netns exec pod "$@"; }
cni() { CNI_COMMAND=$1 CNI_CONTAINERID=a CNI_NETNS=/run/netns/pod CNI_IFNAME=eth0 CNI_PATH=/run meshnet-cni <cni.json; }
start() { mkfifo started; ip netns exec pod "$@" >started & read -r _ <started; rm started; }
ask() { python -ISc "$CLIENT" "$@"; }
echo "$NETWORK" >cni.json
start python -ISc "$SERVER"
"""
SERVER = """
import socket
server = socket.create_server(("", 8080))
print("ready", flush=True)
while True:
    sock, (address, _) = server.accept()
    sock.send(address.encode())
    sock.close()
"""
CLIENT = """
import socket, sys
sock = socket.create_connection(("10.97.0.2", int(sys.argv[1])), 20)
sock.send("".join(f"{line}\\r\\n" for line in sys.argv[2:]).encode())
print("seen:", sock.recv(99).decode())
"""
NETWORK = {
    "cniVersion": "1.0.0",
    "name": "pods",
    "type": "meshnet-cni",
    "stateDir": "/run/state",
    "logFile": "/run/log",
    "interception": {},
    "prevResult": {"interfaces": [{"name": "eth0"}], "ips": [{"address": "10.97.0.2/24", "interface": 0}]},
}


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
    source = Path(__file__).with_name("lacking_kernel.c")
    run_command(("gcc", "-shared", "-fPIC", "-o", path, source, "-ldl"), check=True)
    return str(path)


@pytest.mark.parametrize("prefix", ["", "setpriv --bounding-set -net_raw"])
def test_an_init_container_asks_a_routed_node_for_its_addresses(prefix):
    command = f"ip netns exec pod {prefix} meshnet-init --spec spec.yaml --native-nftables"
    assert "node is 10.99.0.1, 10.98.0.1, fd98::1 (" in shell(ROUTED_POD + command, MESHNET_NODE_IPS="10.99.0.1")


@pytest.mark.parametrize("backend", ["", "--native-nftables"])
def test_a_second_run_keeps_the_address_although_the_rules_reject_its_probe(backend):
    init = f"MESHNET_NODE_IPS=192.0.2.5 ip netns exec pod meshnet-init --spec spec.yaml {backend}"
    rejecting = "echo 'outbound: {cidrs: [10.96.0.0/12], otherwise: reject}' >>spec.yaml"
    _, second = shell(f"{ROUTED_POD}{rejecting}; {init}; echo SECOND; {init}").split("SECOND")
    assert "10.98.0.1" in second and "fd98::1" in second


def test_a_node_that_drops_the_probe_is_asked_once_if_the_gateway_is_its_address():
    output = shell(f"""{ROUTED_POD}
        ip addr add 10.97.0.77/32 dev cali0; ip addr add fd97::77/128 dev cali0 nodad
        ip -n pod route add 10.97.0.77 dev eth0; ip -n pod route replace default via 10.97.0.77
        ip -n pod route add fd97::77 dev eth0; ip -n pod route replace default via fd97::77
        iptables -t raw -A PREROUTING -d 203.0.113.1 -j DROP; ip6tables -t raw -A PREROUTING -d 2001:db8::1 -j DROP
        MESHNET_NODE_IPS=192.0.2.5 ip netns exec pod meshnet-init --spec spec.yaml
        iptables-save -c -t raw; ip6tables-save -c -t raw""")
    assert "10.97.0.77" in output and "fd97::77" in output
    assert [int(count) <= 1 for count in re.findall(r"\[(\d+):\d+\] -A PREROUTING", output)] == [True, True]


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


@pytest.mark.parametrize("kernel", KERNELS)
def test_each_command_works_on_a_kernel_that_lacks_something(library, kernel):
    script = f"""{NO_MODULE_LIST}{SERVED_POD}
    export LD_PRELOAD={library}
    start meshnet unwrap --listen 10.97.0.2:2525 --to 127.0.0.1:8080 --trust 10.97.0.1
    ask 2525 'PROXY TCP4 203.0.113.7 10.97.0.2 40000 25'
    kill $!; wait $!
    cni ADD; cni CHECK; pod meshnet remove
    pod meshnet apply spec.yaml; pod meshnet remove
    pod meshnet-init --spec spec.yaml
    start meshnet sidecar spec.yaml
    ask 8080
    pod meshnet status --strict
    pod meshnet doctor --strict
    pod meshnet verify spec.yaml --connect 8080
    """
    output = shell(script, LACKS=KERNELS[kernel], SERVER=SERVER, CLIENT=CLIENT, NETWORK=json.dumps(NETWORK))
    assert re.findall("seen: (.*)", output) == ["203.0.113.7", "10.97.0.1"]
    assert "proxied :15006" in output and "next:" not in output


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
