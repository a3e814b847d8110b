#!/bin/sh
rules() {
    echo "*filter"
    for chain in INPUT FORWARD; do echo ":$chain DROP [0:0]"; done
    printf '%s\n' "-A INPUT -i lo -j ACCEPT"
    for port in 22 443; do
        printf -- '-A INPUT -p tcp --dport %d -j ACCEPT\n' "$port"
    done
    echo COMMIT
}

start() {
    for restore in iptables-restore ip6tables-restore; do
        rules | $restore
    done
    iptables-restore --noflush <<'END'
*filter
:EXTRA - [0:0]
-A EXTRA -p udp --dport 53 -m comment --comment "costs $5" -j ACCEPT
-I INPUT 2 -j EXTRA
COMMIT
END
    if [ $? -ne 0 ]; then
        echo "failed" >&2
        return 1
    fi
    iptables-legacy -A OUTPUT -p tcp --dport 25 -j REJECT --reject-with tcp-reset
}

stop() {
    iptables -P INPUT ACCEPT
    iptables -F
}

ACTION=restart
case $ACTION in
    start|stop) $ACTION ;;
    restart) stop; start ;;
    *) echo "Usage: $0 {start|stop|restart}"; exit 2 ;;
esac
