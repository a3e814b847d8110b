"""A client, a NAT router and an internet with everyday servers. Needs private mount, network and PID namespaces."""

import os
import subprocess
import sys
import time
from pathlib import Path

FOLDER = Path("/run/everyday")
GREETING = "Welcome to the shop"
# Some programs treat documentation addresses as private. These exist only in the namespaces, which have no way out.
SERVER, SECOND, PROXIES, RESOLVER, SERVER6 = "11.0.0.9", "11.0.0.10", "11.0.0.7", "11.0.0.53", "2a00:11::9"

NETWORK = f"""
mkdir etc work; mount -t overlay overlay -o lowerdir=/etc,upperdir=etc,workdir=work /etc
rm -rf /etc/resolv.conf /etc/meshnet; echo nameserver {RESOLVER} >/etc/resolv.conf
sed -i 's/^hosts:.*/hosts: files dns/' /etc/nsswitch.conf
mkdir -p /etc/netns/client
printf 'nameserver 192.168.1.1\\nsearch empty.test corp.test\\n' >/etc/netns/client/resolv.conf
for host in client router internet; do
    ip netns add $host; ip -n $host link set lo up
    ip netns exec $host sysctl -qw net.ipv6.conf.default.accept_dad=0
done
ip -n router link add lan type veth peer name eth0 netns client
ip -n router link add wan type veth peer name eth0 netns internet
assign() {{ ip -n $1 link set $2 up; for address in "${{@:3}}"; do ip -n $1 address add $address dev $2; done; }}
assign client eth0 192.168.1.2/24 2a00:12::2/64
assign router lan 192.168.1.1/24 2a00:12::1/64
assign router wan 11.0.1.2/24 2a00:13::2/64
assign internet eth0 11.0.1.1/24 2a00:13::1/64
assign internet lo {SERVER} {SECOND} {PROXIES} {RESOLVER} {SERVER6}
for gateway in 192.168.1.1 2a00:12::1; do ip -n client route add default via $gateway; done
for gateway in 11.0.1.1 2a00:13::1; do ip -n router route add default via $gateway; done
ip -n internet route add 2a00:12::/64 via 2a00:13::2
ip netns exec router sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
ip netns exec router nft -f router.nft
"""

CONTENT = f"""
mkdir -p www/simple/shop empty /run/sshd
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=shop -addext subjectAltName=DNS:shop.test -keyout key -out cert
ssh-keygen -q -t ed25519 -N '' -f ssh_key
id sshd || useradd --system sshd
usermod --password '*' root
dpkg-deb --build deb www/shop.deb
{{ cat deb/DEBIAN/control; echo Filename: shop.deb; echo Size: $(stat -c %s www/shop.deb)
  echo SHA256: $(sha256sum <www/shop.deb | cut -c-64); }} >www/Packages
(cd wheel; {sys.executable} -m zipfile -c ../www/simple/shop/shop-1-py3-none-any.whl *)
tar czf www/shop.tgz package
git -C package init; git -C package add .; git -C package -c user.name=a -c user.email=a@b commit -m '{GREETING}'
git clone --bare package www/shop.git; git -C www/shop.git update-server-info
head -c 5M /dev/urandom >large
"""

FILES = {
    "router.nft": """table inet router {
        chain out { type nat hook postrouting priority 100; meta nfproto ipv4 oifname wan masquerade; }
        chain in { type filter hook input priority 0; iifname wan meta l4proto udp ct state new drop; }
    }""",
    "www/greeting": GREETING,
    "www/page.html": """<body><script src="http://old.test/script.js"></script>""",
    "www/script.js": f"document.write('{GREETING}')",
    "www/npm/shop": """{"name": "shop", "dist-tags": {"latest": "1.0.0"}, "versions": {"1.0.0":
        {"name": "shop", "version": "1.0.0", "dist": {"tarball": "https://shop.test/shop.tgz"}}}}""",
    "package/package.json": f'{{"name": "shop", "version": "1.0.0", "description": "{GREETING}"}}',
    "deb/DEBIAN/control": f"Package: shop\nVersion: 1\nArchitecture: all\nMaintainer: a\nDescription: {GREETING}",
    "sources.list": "deb [trusted=yes] http://shop.test/ ./",
    "wheel/shop.py": f"# {GREETING}",
    "wheel/shop-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: shop\nVersion: 1",
    "wheel/shop-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any",
    "wheel/shop-1.dist-info/RECORD": "shop.py,,",
    "nginx.conf": """daemon off; master_process off; user root; pid nginx.pid; events {}
        http { access_log off; client_body_temp_path uploads; client_max_body_size 0; server {
            listen [::]:80 ipv6only=off; listen [::]:443 ssl ipv6only=off;
            ssl_certificate cert; ssl_certificate_key key; root www; autoindex on; dav_methods PUT;
        } }""",
    "sshd.conf": f"HostKey {FOLDER}/ssh_key\nAuthorizedKeysFile {FOLDER}/ssh_key.pub\nStrictModes no",
    "ftp.conf": f"listen=NO\nlisten_ipv6=YES\nanonymous_enable=YES\nftp_username=daemon\nanon_root={FOLDER}/www\n"
    f"secure_chroot_dir={FOLDER}/empty\nseccomp_sandbox=NO",
    "tinyproxy.conf": f"Listen {PROXIES}\nPort 8888",
    "zone.conf": f"""local=/#/\nlocal-ttl=60\nhost-record=shop.test,{SERVER},{SERVER6}\nhost-record=old.test,{SERVER}
        host-record=wiki.corp.test,{SERVER}\nhost-record=ads.example,{SERVER}\ncname=www.shop.test,shop.test
        mx-host=mail.test,shop.test\nsrv-host=_sip._tcp.shop.test,shop.test,5060\ntxt-record=shop.test,open""",
}

DNSMASQ = "dnsmasq --keep-in-foreground --no-resolv --no-hosts --bind-interfaces --user=root --pid-file="
SHADOWSOCKS = "-u -s 127.0.0.1 -p 8388 -k test -m aes-128-gcm"  # a SOCKS server with UDP; Debian 13 has no Dante
SERVERS = (
    ("internet", 53, f"{DNSMASQ} -C zone.conf -a {RESOLVER}"),
    ("router", 53, f"{DNSMASQ} -C /dev/null -a 192.168.1.1 -S {RESOLVER}"),
    ("internet", 443, f"nginx -p {FOLDER} -e stderr -c nginx.conf"),
    ("internet", 22, "$(command -v sshd) -D -e -f sshd.conf"),
    ("internet", 21, f"vsftpd {FOLDER}/ftp.conf"),
    ("internet", 123, "chronyd -d -x -u root 'local stratum 3' allow 'cmdport 0' 'pidfile /run/ntp.pid'"),
    ("internet", 3478, f"stund -h {SERVER} -a {SECOND}"),
    ("internet", 8388, f"ss-server {SHADOWSOCKS} -b {PROXIES}"),
    ("internet", 1080, f"ss-local {SHADOWSOCKS} -b {PROXIES} -l 1080"),
    ("internet", 8888, "tinyproxy -d -c tinyproxy.conf"),
)


def on(host, command):
    return ["ip", "netns", "exec", host, "bash", "-ec", command]


def prepare(script, files):
    """Write some files, and run a script that must succeed."""
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(f"{text}\n")
    result = subprocess.run(["bash", "-ec", script], capture_output=True, text=True, check=False)
    if result.returncode:
        sys.exit(f"the setup failed:\n{result.stdout}{result.stderr}")


def start(host, command, log, is_ready):
    """Start a program, which at the latest ends with the PID namespace."""
    with log.open("w") as output:
        child = subprocess.Popen(on(host, f"exec {command}"), stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    deadline = time.monotonic() + 60
    while not is_ready():
        if child.poll() is not None or time.monotonic() > deadline:
            sys.exit(f"{command} did not start:\n{log.read_text()}")
        time.sleep(0.1)
    return child


def build():
    os.umask(0o022)
    prepare(f"mount -t tmpfs -o mode=755 tmpfs /run; mkdir {FOLDER}", {})
    os.chdir(FOLDER)
    prepare(NETWORK + CONTENT, FILES)
    for host, port, command in SERVERS:
        listing = on(host, f"ss -Hltun sport = {port}")
        start(host, command, FOLDER / f"{host}{port}.log", lambda argv=listing: subprocess.check_output(argv))
