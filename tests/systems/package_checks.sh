#!/bin/bash
# The checks that fresh_package.py runs inside a new Debian system: package_checks.sh FUNCTION
# Each runs in its own network and mount namespaces, with an empty /run.
set -euo pipefail
if [ -z "${ISOLATED:-}" ]; then
    ISOLATED=1 exec timeout 600 unshare --net --mount bash "$0" "$@"
fi
mount -t tmpfs tmpfs /run
export DEBIAN_FRONTEND=noninteractive
EXAMPLES=/mnt/examples
SPEC=$EXAMPLES/one-user.yaml
cd "$(mktemp -d)"
chmod 755 .
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
set -x

# Run a command, and fail unless it exits with CODE and prints PATTERN: expect CODE PATTERN COMMAND...
expect() {
    local code=0 text
    text=$("${@:3}" 2>&1) || code=$?
    [[ $code == "$1" ]] && grep -qE -- "$2" <<<"$text"
}

eventually() {
    for _ in $(seq 300); do
        if "$@"; then return 0; fi
        sleep 0.1
    done
    return 1
}

rules() {
    nft --stateless list ruleset
    ip -4 rule
    ip -6 rule
    ip route show table all
}

has_rules() { [[ $(nft list ruleset) == *meshnet* ]]; }
has_no_rules() { ! has_rules; }
listens() { [ -n "$(ss -Hltn "sport = :$1")" ]; }
as_nobody() { setpriv --reuid=65534 --regid=65534 --clear-groups env HOME=/nonexistent "$@"; }

# Give this namespace a link with a default route, and a server on port 8080 that prints its client's address.
network() {
    ip link set lo up
    ip netns add pk-peer
    ip link add eth0 type veth peer name eth0 netns pk-peer
    ip address add 10.77.0.2/24 dev eth0
    ip link set eth0 addrgenmode none # or a route for its link-local address would appear a second later
    ip link set eth0 up
    ip -n pk-peer address add 10.77.0.1/24 dev eth0
    ip -n pk-peer link set eth0 up
    ip route add default via 10.77.0.1
    socat TCP4-LISTEN:8080,fork,reuseaddr SYSTEM:'echo client=$SOCAT_PEERADDR' &
    eventually listens 8080
}

# The package

install_package() {
    mkdir /etc/meshnet
    cp "$SPEC" /etc/meshnet # a spec that is already there must not be applied
    local before
    before=$(rules)
    apt-get install --yes --no-install-recommends /mnt/meshnet.deb
    [ "$(rules)" = "$before" ]
    [ -z "$(find /etc/systemd -name 'meshnet*')" ]
    [ -z "$(dpkg --verify meshnet)" ]
    [ "$(command -v meshnet)" = /usr/bin/meshnet ]
    meshnet systemd | diff - /usr/lib/systemd/system/meshnet.service
    [ ! -e /var/lib/meshnet ]
}

man_page_and_completion() {
    [ -z "$(LC_ALL=C.UTF-8 man --warnings meshnet 2>&1 >/dev/null)" ]
    expect 0 'meshnet cni install' man meshnet
    expect 0 '--confirm-within SECONDS' man meshnet
    expect 0 '^unwrap$' bash -c '. /usr/share/bash-completion/completions/meshnet
        COMP_WORDS=(meshnet unw) COMP_CWORD=1; _meshnet_completion meshnet; echo "${COMPREPLY[@]}"'
}

upgrade_and_purge() {
    network
    meshnet watch --dir /etc/meshnet --once
    has_rules
    local before
    before=$(rules)
    dpkg --install /mnt/next.deb
    expect 0 '\+next' dpkg-query --show meshnet
    [ "$(rules)" = "$before" ]
    expect 0 one-user meshnet status
    meshnet diff /etc/meshnet/one-user.yaml
    dpkg --purge meshnet
    [ "$(rules)" = "$before" ]
    cmp "$SPEC" /etc/meshnet/one-user.yaml
    [ ! -e /usr/lib/meshnet ]
    [ ! -e /usr/bin/meshnet ]
}

# The executable

install_executable() {
    install /mnt/meshnet /usr/local/bin/meshnet
    expect 0 version as_nobody meshnet --version
    [ -d /tmp/meshnet-65534 ]
    (umask 077 && meshnet --version)
    rm -r /tmp/meshnet-65534
    expect 0 version as_nobody meshnet --version
    [ ! -e /tmp/meshnet-65534 ] # it uses root's copy
    expect 0 '^ExecStart=/usr/local/bin/meshnet watch --dir /etc/meshnet' meshnet systemd
}

unpacking() {
    local pids=() pid
    for _ in 1 2 3 4; do
        MESHNET_UNPACK_DIR=$PWD/together meshnet --version &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do wait "$pid"; done
    [ "$(ls -A together | wc -l)" = 1 ]
    rm -r together/*/unpacked together/*/bin # as a cleaner of old files would
    expect 0 version env MESHNET_UNPACK_DIR=together meshnet --version

    local older=together/0.0.9-0123456789ab newer=together/99.0.0-0123456789ab
    cp -a together/* "$older"
    mkdir "$newer" together/0-notes
    touch "$newer/unpacked" together/0-notes/unpacked
    coproc "$older/bin/python" -c 'print(flush=True); input()'
    pid=$!
    read -r <&"${COPROC[0]}"
    MESHNET_UNPACK_DIR=together meshnet --version
    [ -x "$older/bin/python" ]
    echo >&"${COPROC[1]}"
    wait "$pid"
    MESHNET_UNPACK_DIR=together meshnet --version
    [ ! -e "$older" ]
    [ "$(ls -A together | wc -l)" = 3 ]

    mkdir shared foreign small noexec
    chmod 777 shared
    chown nobody foreign
    mount -t tmpfs -o size=1m,mode=755 tmpfs small
    mount -t tmpfs -o noexec,mode=755 tmpfs noexec
    expect 4 'another user can change it' env MESHNET_UNPACK_DIR=shared meshnet --version
    expect 4 'another user can change it' env MESHNET_UNPACK_DIR=foreign/below meshnet --version
    expect 4 'mounted with noexec' env MESHNET_UNPACK_DIR=noexec meshnet --version
    expect 4 'No space left' env MESHNET_UNPACK_DIR=small meshnet --version
    [ -z "$(ls -A small)" ]
}

# The commands, from either

has_no_python() { [ -z "$(compgen -c python)" ]; }

commands_that_compute() {
    local name
    for name in $(_MESHNET_COMPLETE=bash_complete COMP_WORDS='meshnet ' COMP_CWORD=1 meshnet | cut -d, -f2); do
        expect 0 "Usage: meshnet $name" meshnet "$name" --help
    done
    [ -n "$name" ]
    expect 0 version env PYTHONHOME=/nonexistent PYTHONPATH=/nonexistent meshnet --version
    expect 0 12345 meshnet compile "$SPEC"
    expect 0 12345 meshnet explain "$SPEC" --out --uid 1000 --dst 203.0.113.9
    expect 1 . meshnet compare $EXAMPLES/minimal.yaml $EXAMPLES/selected.yaml
    expect 0 '"properties"' meshnet schema
    expect 0 listeners meshnet envoy $EXAMPLES/minimal.yaml
    expect 0 NET_ADMIN meshnet init-container --image meshnet:test
    expect 0 DaemonSet meshnet cni manifests --image meshnet:test
    printf 'apiVersion: v1\nkind: Pod\nmetadata:\n  name: a\nspec:\n  containers:\n  - name: a\n    image: a\n' >pod.yaml
    expect 0 initContainers meshnet inject pod.yaml --image meshnet:test
    expect 0 source-kept meshnet lab list
}

apply_and_remove() {
    network
    local backend
    for backend in nftables iptables-nft iptables-legacy; do
        meshnet apply "$SPEC" --backend $backend
        meshnet diff "$SPEC"
        expect 0 one-user meshnet status
        expect 1 12345 meshnet doctor # no proxy listens there
        meshnet remove
        expect 1 . meshnet diff "$SPEC"
    done
}

# systemd's NSS module is built for the system's glibc, as those for LDAP users are.
users_from_nss_modules() {
    mkdir /run/userdb
    echo '{"userName": "ada", "uid": 4711, "gid": 4711}' >/run/userdb/ada.user
    sed 's/users: \[1000\]/users: [ada]/' "$SPEC" >ada.yaml
    meshnet apply ada.yaml
    expect 0 4711 nft list ruleset
}

confirm_and_roll_back() {
    network
    meshnet apply "$SPEC" --confirm-within 3
    has_rules
    eventually has_no_rules
    meshnet apply "$SPEC" --confirm-within 60
    meshnet confirm
    has_rules
}

unit_command_repairs() {
    network
    mkdir specs
    cp "$SPEC" specs
    $(meshnet systemd specs | sed -n 's/^ExecStart=//p') &
    eventually has_rules
    nft flush ruleset
    eventually has_rules
}

sidecar_relays() {
    network
    meshnet apply $EXAMPLES/minimal.yaml
    meshnet sidecar $EXAMPLES/minimal.yaml --log log >ready &
    eventually grep -q ready ready
    expect 0 '"meshnet"' ss -Hltnp
    expect 0 client= ip netns exec pk-peer socat -u TCP:10.77.0.2:8080 -
    eventually grep -q 8080 log
    expect 0 15001 meshnet trace --out --uid 1000 --dst 10.77.0.1 --dport 443
}

unwrap_keeps_the_address() {
    network
    meshnet unwrap --listen 127.0.0.1:2525 --to 127.0.0.1:8080 --trust 127.0.0.1 >ready &
    eventually grep -q ready ready
    printf 'PROXY TCP4 203.0.113.9 127.0.0.1 40000 2525\r\n' >header
    expect 0 client=203.0.113.9 socat -t 5 - TCP:127.0.0.1:2525,shut-none <header
    expect 0 'via proxy port 2525 to 127.0.0.1:8080' meshnet doctor
    kill $!
    wait $!
    [[ $(iptables-nft-save) != *MESHNET* ]]
    has_no_rules
}

up_allows_only_listed_hosts() {
    network
    ip netns exec pk-peer socat TCP4-LISTEN:80,fork SYSTEM:'echo reached' &
    ip netns exec pk-peer socat TCP4-LISTEN:81,fork SYSTEM:'echo reached' &
    meshnet up --from-user nobody --allow 10.77.0.1:80 >ready &
    eventually grep -q ready ready
    eventually expect 0 reached as_nobody socat -u TCP:10.77.0.1:80 -
    eventually expect 0 reached socat -u TCP:10.77.0.1:81 -
    expect 1 refused as_nobody socat -u TCP:10.77.0.1:81 -
    meshnet status --strict
    kill $!
    wait $!
    has_no_rules
}

run_filters() {
    network
    local connect=(socat -u TCP:10.77.0.2:8080 -)
    expect 0 client= meshnet run --allow 10.77.0.2 -- "${connect[@]}"
    expect 0 client= as_nobody meshnet run --allow 10.77.0.2 -- "${connect[@]}"
    expect 1 . meshnet run --strict --deny 10.77.0.2 -- "${connect[@]}"
    # The command inherits nothing from the launcher.
    [ "$(meshnet run -- ls /proc/self/fd)" = "$(ls /proc/self/fd)" ]
    [ -z "$(meshnet run -- env | grep -E '^(LD_|PYTHON)')" ]
}

demo_and_lab() {
    expect 0 'tproxy, original source +10.244.9.20' meshnet demo
    meshnet lab run source-kept-embedded --report report
    grep -q '<svg' report/index.html
    meshnet lab up --prefix pk-lab- $EXAMPLES/minimal.yaml
    expect 0 10.244 meshnet lab shell --prefix pk-lab- pod -- ip address
    local keeper
    keeper=$(pgrep --oldest --full meshnet.lab.interactive.background)
    meshnet lab down --prefix pk-lab-
    eventually test ! -e "/proc/$keeper/exe"
}

cni_plugin_starts() {
    mkdir bin networks
    echo '{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge"}]}' >networks/10-pods.conflist
    meshnet cni install --binaries "$PWD/bin" --networks "$PWD/networks"
    expect 0 supportedVersions env CNI_COMMAND=VERSION bin/meshnet-cni <networks/10-pods.conflist
    meshnet cni uninstall --binaries "$PWD/bin" --networks "$PWD/networks"
}

verify_names_scapy() {
    network
    meshnet apply "$SPEC"
    expect 4 'apt-get install python3-scapy' meshnet verify "$SPEC"
}

verify_uses_scapy() {
    network
    meshnet apply $EXAMPLES/minimal.yaml
    expect 0 'probes behaved' meshnet verify $EXAMPLES/minimal.yaml
    expect 1 15006 meshnet trace --in --peer pk-peer --src 10.77.0.1 --dport 80
    meshnet remove
    meshnet apply "$SPEC"
    expect 0 'probes behaved' meshnet verify "$SPEC"
    local spec
    for spec in minimal phone udp; do
        meshnet remove
        meshnet apply $EXAMPLES/$spec.yaml --backend nftables
        expect 0 'in sync' meshnet diff $EXAMPLES/$spec.yaml
    done
}

"$1"
