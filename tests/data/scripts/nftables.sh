#!/usr/bin/env bash
set -e
NFT=nft
TABLE="inet firewall"
PORTS="22, 80, 443"
RULES=$(mktemp)
trap 'rm -f "$RULES"' EXIT

$NFT list table $TABLE &>/dev/null && $NFT delete table $TABLE
cat > "$RULES" <<EOF
#!/usr/sbin/nft -f
flush ruleset
define ADMIN = 192.0.2.0/24
table $TABLE {
    set blocked {
        type ipv4_addr
        flags interval
        elements = { 203.0.113.0/24,
                     198.51.100.7 }
    }
    chain input {
        type filter hook input priority filter; policy accept;
        ct state established,related accept  # replies
        ip saddr @blocked drop
        ip saddr \$ADMIN \\
            jump admin
        tcp dport { $PORTS } accept
    }
    chain admin {
        tcp dport 9090 accept
    }
}
EOF
nft -c -f "$RULES"
nft -f "$RULES"

nft add element $TABLE blocked { 10.9.0.0/16 }
nft insert rule $TABLE input iifname "lo" accept
nft add rule $TABLE input udp dport { 53, 123 } counter accept comment \"time and names\"
nft chain $TABLE input '{ policy drop; }'
nft add table nat
nft -- add chain nat prerouting { type nat hook prerouting priority -100 \; }
for ((i = 0; i < 3; i++)); do
    nft add rule nat prerouting tcp dport $((8080 + i)) redirect to :80
done
nft list ruleset
