#!/bin/bash
# Firewall for a web server. It's run at boot.
set -euo pipefail

IPT="/usr/sbin/iptables"
IP6T=$(command -v ip6tables)
readonly WAN=eth0
TCP_PORTS=(22 80 443)   # ssh and web
ADMINS="192.0.2.10 192.0.2.11 \
        198.51.100.0/24"

info() { echo "[$(date +%T)] $*" >&2; }
die() { info "error: $1"; exit 1; }

if [[ $EUID -ne 0 ]]; then
    die "run this as root"
fi
[ -x "$IPT" ] || die "iptables isn't installed"

both() {
    "$IPT" "$@"
    "$IP6T" "$@"
}

reset() {
    local table
    for table in filter nat mangle; do
        both -t "$table" -F
        both -t "$table" -X
    done
    both -Z
}

main() {
    info "Resetting..."
    reset
    both -P INPUT DROP
    both -P FORWARD DROP
    both -A INPUT -i lo -j ACCEPT
    both -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
    $IPT -A INPUT -p tcp ! --syn -m state --state NEW -j DROP
    $IPT -A INPUT -p tcp --tcp-flags ALL NONE -j DROP
    $IPT -A INPUT -p icmp --icmp-type echo-request -m limit --limit 1/sec -j ACCEPT
    $IP6T -A INPUT -p ipv6-icmp -j ACCEPT
    for port in "${TCP_PORTS[@]}"; do
        both -A INPUT -i $WAN -p tcp --dport "$port" -m comment --comment "allow $port" -j ACCEPT
    done
    for admin in $ADMINS; do
        $IPT -I INPUT 3 -s $admin -p tcp -m multiport --dports 9090,9100 -j ACCEPT
    done
    both -N LOGGED
    both -A LOGGED -j LOG --log-prefix "dropped: " --log-level 4
    both -A LOGGED -j REJECT
    both -A INPUT -j LOGGED
    info "${#TCP_PORTS[@]} ports are open"
}

main "$@"
iptables -nvL --line-numbers | head -20
