#!/bin/sh -e
# A transparent proxy for the LAN.
PATH=/usr/sbin:/sbin:$PATH
LAN=br-lan PORT=12345
MARK=0x1
ENABLE_UDP=yes
ENABLE_DNS=false

echo 1 > /proc/sys/net/ipv4/ip_forward
sysctl -w net.ipv4.conf.all.rp_filter=0 >/dev/null
ip link set lo up
ip rule del fwmark 1 table 100 2>/dev/null || true
ip rule add fwmark 1 table 100 && ip route add local 0.0.0.0/0 dev lo table 100

ensure() {
	table=$1; shift
	iptables -w -t "$table" -C "$@" 2>/dev/null || iptables -w -t "$table" -A "$@"
}

ipset -exist create direct hash:net
while read -r net comment; do
	case "$net" in
		''|\#*) continue ;;
	esac
	ipset add direct "$net"
done <<-EOF
	# reserved
	10.0.0.0/8 private
	127.0.0.0/8

	192.168.0.0/16 the LAN
EOF

iptables -t mangle -N PROXY 2>/dev/null || iptables -t mangle -F PROXY
ensure mangle PROXY -m set --match-set direct dst -j RETURN
protocols=tcp
[ "$ENABLE_UDP" = yes ] && protocols="$protocols udp"
for protocol in $protocols; do
	ensure mangle PROXY -p $protocol -j TPROXY --on-port $PORT --tproxy-mark $MARK/$MARK
done
if $ENABLE_DNS; then
	ensure nat PREROUTING -p udp --dport 53 -j REDIRECT --to-ports 1053
fi
ensure mangle PREROUTING -i $LAN -j PROXY
ensure mangle PREROUTING -i $LAN -j PROXY
while iptables -t nat -D POSTROUTING -o eth0 -j MASQUERADE 2>/dev/null; do :; done
ensure nat POSTROUTING -o eth0 -j MASQUERADE

for forward in 2222:192.168.1.2:22 8080:192.168.1.3:80; do
	iptables -t nat -A PREROUTING -i eth0 -p tcp --dport "${forward%%:*}" \
		-j DNAT --to-destination "${forward#*:}"
done
iptables-save > rules.v4
echo "Done."
exit 0
