#!/bin/bash
# Runs Calico's node programs without BIRD. A node runs this at each boot, as /etc/provider. Running it again restarts Felix.
set -euo pipefail
export PATH=/share/calico:$PATH DATASTORE_TYPE=kubernetes CALICO_NETWORKING_BACKEND=vxlan NO_DEFAULT_POOLS=true
NODENAME=$(uname -n)
export NODENAME IP=10.77.0.1${NODENAME#node}/24 IP6=fd77::1${NODENAME#node}/64

export FELIX_DATASTORETYPE=kubernetes FELIX_FELIXHOSTNAME=$NODENAME FELIX_HEALTHENABLED=true FELIX_IPV6SUPPORT=true
export FELIX_IPTABLESBACKEND=nft FELIX_DEFAULTENDPOINTTOHOSTACTION=ACCEPT FELIX_LOGFILEPATH=none FELIX_LOGSEVERITYSYS=none
# These keep Felix away from the outside, and from the parts of the kernel that the nodes share with the host.
export FELIX_USAGEREPORTINGENABLED=false FELIX_METADATAADDR=none FELIX_AWSSRCDSTCHECK=DoNothing
export FELIX_BPFENABLED=false FELIX_XDPENABLED=false FELIX_BPFDISABLEUNPRIVILEGED=false FELIX_DebugSkipCTLBCleanup=true

if [ -e /run/felix.pid ]; then
  kill -KILL -- "-$(cat /run/felix.pid)"
else
  mkdir -p /var/lib/calico /run/calico
  calico-node -startup
  calico-node -allocate-tunnel-addrs -allocate-tunnel-addrs-run-once
fi
echo $$ >/run/felix.pid
# Felix exits when its configuration changes, and expects to be started again.
while sleep 1; do setpriv --bounding-set=-all,+net_admin,+net_raw calico-felix || true; done
