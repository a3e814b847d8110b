#!/bin/bash
# Record the rules that Debian's ufw, firewalld and podman write, as fixtures in tests/data/firewalls. Needs root.
# Nothing is installed: the packages are unpacked, and each program runs in new network, mount and pid namespaces.
# Usage: scripts/record_firewalls.sh [ufw|firewalld|podman_netavark|podman_cni]...
set -euo pipefail
output=$(realpath "$(dirname "$0")/../tests/data/firewalls")

isolate() {
    mount -t tmpfs tmpfs "$work/layers"
    for directory in usr etc; do
        mkdir -p "$work/layers/$directory" "$work/layers/$directory.work" "$work/root/$directory"
        mount -t overlay overlay "/$directory" -o \
            "lowerdir=/$directory:$work/root/$directory,upperdir=$work/layers/$directory,workdir=$work/layers/$directory.work"
    done
    for directory in /run /var/lib /var/log /var/cache /var/tmp /dev/shm; do mount -t tmpfs tmpfs $directory; done
    ip link set lo up
    for index in 0 1; do
        ip link add eth$index type veth peer name peer$index
        ip link set eth$index up
    done
}

save_iptables() {
    iptables-save >"$output/$1.iptables"
    ip6tables-save >"$output/$1.ip6tables"
}

record_ufw() {
    if [ -d "$work/root/lib/ufw" ]; then cp -r "$work/root/lib/ufw" /usr/lib/; fi
    cp /usr/share/ufw/iptables/*.rules /usr/share/ufw/ufw.conf /etc/ufw/
    ufw limit 22/tcp
    ufw allow 80,443/tcp
    ufw allow 60000:60010/udp
    ufw allow from 192.0.2.0/24 to any port 5432 proto tcp comment database
    ufw allow from 2001:db8:5::/48 to any port 5432 proto tcp
    ufw allow in on eth1 to any port 53
    ufw insert 1 deny from 203.0.113.7
    ufw reject 113
    ufw allow log 8080/tcp
    ufw deny out 25/tcp
    ufw route allow in on eth1 out on eth0
    ufw --force enable
    save_iptables ufw
    nft list ruleset >"$output/ufw.nft"
    iptables -nvL >"$output/ufw.listing"
}

record_firewalld() {
    policy=/usr/share/polkit-1/actions/org.fedoraproject.FirewallD1
    ln -sf $policy.server.policy.choice $policy.policy  # as the package does when it is installed
    mkdir /run/dbus
    dbus-daemon --system --fork
    firewalld --nofork --nopid &
    for _ in $(seq 20); do firewall-cmd --state && break || sleep 1; done
    firewall-cmd --zone=public --add-interface=eth0
    firewall-cmd --zone=internal --add-interface=eth1
    firewall-cmd --zone=trusted --add-source=192.0.2.0/24
    firewall-cmd --zone=drop --add-source=203.0.113.7
    for option in --add-service=http --add-port=60000-60010/udp --add-masquerade \
        --add-forward-port=port=8080:proto=tcp:toport=80 \
        --add-forward-port=port=8443:proto=tcp:toport=443:toaddr=10.88.0.2 \
        --add-rich-rule='rule family=ipv4 source address=198.51.100.0/24 port port=5432 protocol=tcp log limit value=3/m accept' \
        --add-rich-rule='rule family=ipv6 source address=2001:db8:5::/48 service name=ssh reject'; do
        firewall-cmd "$option"
    done
    nft list ruleset >"$output/firewalld.nft"
    nft -j list ruleset >"$output/firewalld.json"
}

record_podman() {
    mkdir -p /run/image/bin
    cp "$(command -v busybox)" /run/image/bin/sleep
    podman=(podman --network-backend "$1" --runtime runc --storage-driver vfs --cgroup-manager cgroupfs --events-backend none)
    "${podman[@]}" network create --subnet 10.89.0.0/24 --subnet fd00:89::/64 --disable-dns dual
    run=("${podman[@]}" run -d --cgroups no-conmon --ulimit nofile=1024:1024 --ulimit nproc=1024:1024)
    "${run[@]}" -p 8080:80 -p 5353:53/udp -p 127.0.0.1:9090:90 --rootfs /run/image /bin/sleep 60
    "${run[@]}" --network dual -p 8443:443 -p 7000-7002:6000-6002 --rootfs /run/image /bin/sleep 60
    save_iptables "podman-$1"
    "${podman[@]}" rm --all --force --time 0
}
record_podman_netavark() { record_podman netavark; }
record_podman_cni() { record_podman cni; }

if [ $$ = 1 ] && [ "${1-}" = --inside ]; then
    work=$2
    isolate
    "record_$3"
    exit
fi

work=$(mktemp -d -t "${MESHNET_TEST_PREFIX:-meshnet}-firewalls.XXXXXX")
trap 'rm -rf "$work"' EXIT
mkdir "$work/root" "$work/layers"
(
    cd "$work"
    apt-get install -s --no-install-recommends ufw firewalld podman netavark containernetworking-plugins runc busybox-static |
        awk '/^Inst/ {print $2}' | xargs -r apt-get download
    find . -maxdepth 1 -name '*.deb' -exec dpkg -x {} root \;
)
[ $# -gt 0 ] || set -- ufw firewalld podman_netavark podman_cni
status=0
for program; do
    PATH=/usr/sbin:/usr/bin timeout -s KILL 120 unshare --net --mount --ipc --pid --kill-child --mount-proc \
        "$0" --inside "$work" "$program" || status=1
done
exit $status
