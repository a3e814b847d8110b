#!/bin/bash
# The machines of the test cluster: "control" (10.77.0.1), node1 and node2. Their namespaces have no link to the host.
# cluster_run.py builds their file system in $K/root, and then calls this script as root.
#   up [PROXY-MODE]      start an empty cluster; it stops by itself after $LIFE seconds. $RUNTIMES names each node's
#                        runtime. Unless $NETWORK is "bridge", the caller installs the pods' network afterwards
#   reboot NODE          cut a node's power, and start it again with the same disk
#   provider NODE        run the node's /etc/provider in the background, as each boot does
#   on MACHINE CMD...    run a command on a machine
#   proxy MODE           restart kube-proxy on both nodes in the mode iptables or nftables. "up none" runs none
#   pid MACHINE          print the pid of a machine's first process, or fail if it is not running
#   down                 stop everything and delete the cluster's state
set -euo pipefail
export K=${K:-} LIFE=${LIFE:-7200} NETWORK=${NETWORK:-bridge} RUNTIMES=${RUNTIMES:-containerd containerd2}
SELF=$(realpath "$0") ROOT=$K/root RUN=$K/run PKI=/share/pki NODES="node1 node2"
CLEAN=(env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin HOME=/root "KUBECONFIG=$PKI/admin.conf")

die() { echo "cluster: $*" >&2; exit 1; }

retry() {
  local end=$((SECONDS + 240))
  until "$@" &>/dev/null; do
    ((SECONDS < end)) || die "timed out: $*; see $RUN/*.log and $RUN/*/var/log"
    sleep 1
  done
}

certificates() (
  mkdir -p "$K$PKI"; cd "$K$PKI"
  new() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout "$1.key" -out "$1.crt" -subj "${@:2}" 2>/dev/null; }
  new ca /CN=ca -addext keyUsage=critical,keyCertSign
  for user in api=/CN=api admin=/O=system:masters/CN=admin $(for n in $NODES; do echo "$n=/O=system:nodes/CN=system:node:$n"; done); do
    name=${user%%=*}
    new "$name" "${user#*=}" -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:10.77.0.1,IP:10.96.0.1
    cat >"$name.conf" <<END
clusters: [{name: c, cluster: {server: "https://10.77.0.1:6443", certificate-authority: ca.crt}}]
users: [{name: u, user: {client-certificate: $name.crt, client-key: $name.key}}]
contexts: [{name: c, context: {cluster: c, user: u}}]
current-context: c
END
  done
)

machine() { # NAME: start it in new namespaces, and in cgroups below the caller's
  mkdir -p "$RUN/$1"/{upper,work,root,var/log}; rm -f "$RUN/$1/var/booted"
  (
    while IFS=: read -r _ kind path; do
      parent=/sys/fs/cgroup/${kind#name=}$path; [ "$kind" ] || parent=/sys/fs/cgroup/unified$path
      [ -d "$parent" ] || continue
      group=$parent/k8s-$$-$1; mkdir "$group"; echo "$group" >>"$RUN/$1/cgroups"
      [ "$kind" ] || stat -c %i "$group" >"$RUN/$1/var/cgroup2-id"
      [ "$kind" != cpuset ] || for f in cpus mems; do cat "$parent/cpuset.$f" >"$group/cpuset.$f"; done
      echo $BASHPID >"$group/cgroup.procs"
    done <<<"$(cat /proc/self/cgroup)"
    exec setsid unshare -mnpuiC --fork --kill-child "$SELF" _boot "$1"
  ) </dev/null &>"$RUN/$1.log" &
  retry test -e "$RUN/$1/var/booted"
  pgrep -P $! >"$RUN/$1/pid"
}

_boot() { # NAME: the machine's first process
  [ $$ = 1 ] || die "internal verb"
  hostname "$1"; ip link set lo up; cd "$RUN/$1"
  mount -t overlay overlay -o "lowerdir=$ROOT,upperdir=upper,workdir=work" root; cd root
  mount --bind ../var var; ln -sfn ../run var/run; mount --bind "$K/share" share
  mount -t proc proc proc; mount -t proc proc proc2; mount -t sysfs -o ro sysfs sys
  for d in run dev sys/fs/cgroup; do mount -t tmpfs -o mode=755 tmpfs $d; done
  cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} dev/; ln -s null dev/kmsg
  mkdir dev/{pts,shm}; mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts; ln -s pts/ptmx dev/ptmx
  for kind in $(cut -d: -f2 /proc/self/cgroup); do
    mount --mkdir -t cgroup -o "${kind/name=/none,name=}" cgroup "sys/fs/cgroup/${kind#name=}"
  done
  # The kubelet wants these values for the whole kernel. Show it files that have them already.
  for s in vm/{overcommit_memory=1,panic_on_oom=0} kernel/{panic=10,panic_on_oops=1,keys/root_max{keys=1000000,bytes=25000000}}; do
    echo "${s#*=}" >"run/${s##*/}"; mount --bind "run/${s##*/}" "proc/sys/${s%=*}"
  done
  cp "$SELF" usr/local/bin/cluster; cp "${SELF%/*}/runtime.sh" usr/local/bin/runtime
  pivot_root . old; umount -l /old; mount --make-rshared /; touch /var/booted
  exec "${CLEAN[@]}" "CLUSTER=$K" catatonit -- sleep "$LIFE"
}

start() { setsid "$@" </dev/null &>>"/var/log/${1##*/}.log" & echo $! >"/run/${1##*/}.pid"; }

route_pods() { # NUMBER: of the node that has them
  ip route add "10.244.$1.0/24" via "10.77.0.1$1"; ip route add "fd44:0:0:$1::/64" via "fd77::1$1"
}

_control() {
  [ -e /var/booted ] || die "internal verb"
  ip link add lan address 02:77:00:00:00:01 up type bridge; ip addr add 10.77.0.1/24 dev lan; ip addr add fd77::1/64 dev lan nodad
  for n in ${NODES//node/}; do route_pods "$n"; done
  start etcd --data-dir /var/etcd --unsafe-no-fsync --listen-{client-urls=http://127.0.0.1:2379,peer-urls=http://127.0.0.1:2380} \
    --advertise-client-urls=http://127.0.0.1:2379
  start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=10.77.0.1 --service-cluster-ip-range=10.96.0.0/16,fd96::/112 \
    --tls-cert-file=$PKI/api.crt --tls-private-key-file=$PKI/api.key --client-ca-file=$PKI/ca.crt \
    --service-account-{key-file=$PKI/api.crt,signing-key-file=$PKI/api.key,issuer=cluster} \
    --kubelet-{client-certificate=$PKI/admin.crt,client-key=$PKI/admin.key,preferred-address-types=InternalIP} \
    --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction --allow-privileged
  retry kubectl get --raw /readyz
  start kube-controller-manager --kubeconfig=$PKI/admin.conf --leader-elect=false --root-ca-file=$PKI/ca.crt --service-account-private-key-file=$PKI/api.key
  start kube-scheduler --kubeconfig=$PKI/admin.conf --leader-elect=false
  start kubectl proxy --unix-socket=/var/api.sock # for the checks, which run on the host
}

_node() { # NUMBER NETWORK: the node is 10.77.0.1NUMBER and fd77::1NUMBER
  [ -e /var/booted ] || die "internal verb"
  ip addr add "10.77.0.1$1/24" dev eth0; ip addr add "fd77::1$1/64" dev eth0 nodad; ip link set eth0 up
  ip route add default via 10.77.0.1; ip route add default via fd77::1
  sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.bridge.bridge-nf-call-{iptables,ip6tables}=1
  [ "$2" != bridge ] || _bridge "$1"
  start runtime run; retry test -S "$(runtime socket)"
  cat >/etc/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: $PKI/ca.crt}}
containerRuntimeEndpoint: unix://$(runtime socket)
failSwapOn: false
protectKernelDefaults: true
oomScoreAdj: 0
# Otherwise the kubelet delays what it reports about new pods, and drops some of the events.
kubeAPIQPS: 100
kubeAPIBurst: 200
eventRecordQPS: 0
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
END
  start kubelet --config=/etc/kubelet.yaml --kubeconfig="$PKI/node$1.conf" --node-ip="10.77.0.1$1,fd77::1$1"
  [ ! -e /etc/provider ] || start /etc/provider
}

_bridge() { # NUMBER
  for n in ${NODES//node/}; do [ "$n" = "$1" ] || route_pods "$n"; done
  [ -e /etc/cni/net.d/10-net.conflist ] || cat >/etc/cni/net.d/10-net.conflist <<END
{"cniVersion": "1.0.0", "name": "podnet", "plugins": [
  {"type": "bridge", "bridge": "cni0", "isDefaultGateway": true, "hairpinMode": true,
   "ipam": {"type": "host-local", "dataDir": "/run/cni-ipam", "ranges": [[{"subnet": "10.244.$1.0/24"}], [{"subnet": "fd44:0:0:$1::/64"}]]}},
  {"type": "portmap", "capabilities": {"portMappings": true}}
]}
END
}

_proxy() { # MODE
  [ -e /var/booted ] || die "internal verb"
  [ "$1" != none ] || return 0
  if [ -e /run/kube-proxy.pid ]; then
    kill -KILL "$(cat /run/kube-proxy.pid)"
    retry test ! -e "/proc/$(cat /run/kube-proxy.pid)"
    kube-proxy --cleanup &>>/var/log/kube-proxy.log || true # it also fails for modes that the kernel lacks, such as IPVS
  fi
  # The conntrack limits belong to the whole kernel, so kube-proxy must leave them alone.
  start kube-proxy --kubeconfig=$PKI/admin.conf --proxy-mode="$1" --cluster-cidr=10.244.0.0/16,fd44::/48 --oom-score-adj=0 \
    --conntrack-{max-per-core,tcp-timeout-established,tcp-timeout-close-wait}=0
  retry curl --fail --insecure --max-time 1 --cert $PKI/admin.crt --key $PKI/admin.key https://10.96.0.1/livez
}

proxy() {
  for n in $NODES; do on "$n" cluster _proxy "$1"; done
  echo "$1" >"$RUN/proxy-mode"
}

pid() { local p; p=$(cat "$RUN/$1/pid" 2>/dev/null) && grep -qszxF "CLUSTER=$K" "/proc/$p/environ" && echo "$p"; }

on() (
  p=$(pid "$1") || die "$1 is not running"
  while read -r group; do echo $BASHPID >"$group/cgroup.procs"; done <"$RUN/$1/cgroups"
  exec nsenter -t "$p" -m -n -p -u -i -C -r -w "${CLEAN[@]}" "${@:2}"
)

start_node() { # NAME
  # After a reboot, the kernel takes a moment to delete the earlier link.
  retry on control ip link add "$1" up master lan type veth peer "$1-eth0" address "02:77:00:00:00:1${1#node}"
  nsenter -t "$(pid control)" -n ip link set "$1-eth0" netns "$(pid "$1")" name eth0
  on "$1" cluster _node "${1#node}" "$(cat "$RUN/network")"
}

stop() { # MACHINE
  if p=$(pid "$1"); then kill -KILL "$p"; fi
  [ -e "$RUN/$1/cgroups" ] || return 0
  while read -r group; do [ ! -d "$group" ] || retry find "$group" -type d -delete; done <"$RUN/$1/cgroups"
  rm "$RUN/$1/cgroups"
}

up() {
  [ -d /sys/fs/cgroup/cpuset ] || die "this script needs cgroup v1"
  ! pid control >/dev/null || die "already running"
  down; certificates
  for m in control $NODES; do machine "$m"; done
  echo "$NETWORK" >"$RUN/network"
  on control cluster _control
  for n in $NODES; do
    cut -d' ' -f"${n#node}" <<<"$RUNTIMES" | on "$n" tee /etc/runtime >/dev/null
    start_node "$n"
  done
  for n in $NODES; do retry on control kubectl get "node/$n"; done
  proxy "${1:-iptables}"
  retry on control kubectl get serviceaccount default
}

reboot() { stop "$1"; machine "$1"; start_node "$1"; on "$1" cluster _proxy "$(cat "$RUN/proxy-mode")"; }

provider() { on "$1" cluster start /etc/provider; }

down() {
  for m in control $NODES; do stop "$m"; done
  rm -rf "$RUN" "$K$PKI"
}

case ${1:-}:$# in
  up:[12] | down:1 | on:* | proxy:2 | pid:2 | reboot:2 | provider:2) [ -d "$ROOT" ] || die "set K to the directory of a built cluster" ;;
  _boot:2 | _control:1 | _node:3 | _proxy:2 | start:2) ;;
  *) sed -n '2,11s/^# //p' "$SELF" >&2; exit 2 ;;
esac
"$@"
