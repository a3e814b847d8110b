#!/bin/bash
# Boots the node. Run it in fresh namespaces with the node's root directory as its argument. It pivots into that
# directory, starts the Kubernetes components, and exits with its parent.
set -euo pipefail

enter() {
    local root=$1 name
    hostname node1
    mount --bind "$root" "$root"
    mount -t proc proc "$root/proc"
    # The kernel lets containers mount /proc only if an unobscured one exists, and the mounts below obscure the first.
    mount -t proc proc "$root/proc2"
    # kubelet requires these sysctls. They are global, so fake them with bind mounts.
    for name in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
        echo "${name#*=}" >"$root/switches/$(basename "${name%=*}")"
        mount --bind "$root/switches/$(basename "${name%=*}")" "$root/proc/sys/${name%=*}"
    done
    mount -t sysfs sysfs "$root/sys"
    mount --rbind /sys/fs/cgroup "$root/sys/fs/cgroup"
    mount --rbind /dev "$root/dev"
    mount -t tmpfs tmpfs "$root/run"
    mount -t tmpfs tmpfs "$root/tmp"
    mkdir "$root/run/lock"
    cd "$root"
    pivot_root . old
    umount --lazy /old
    mount --make-rshared /
    exec chroot . /bin/bash /boot.sh
}

network() {
    ip link set lo up
    ip link add eth0 type veth peer name eth0p
    ip link set eth0p up
    ip address add 10.77.0.2/24 dev eth0
    ip link set eth0 up
    ip route add default via 10.77.0.1 dev eth0 onlink
    echo 1 >/proc/sys/net/ipv4/ip_forward
}

control_groups() {
    find /sys/fs/cgroup/*/k8snode -depth -type d -exec rmdir {} + 2>/dev/null || true # left by a previous run
    local group
    for group in /sys/fs/cgroup/*/; do mkdir -p "$group/k8snode"; done
    cat /sys/fs/cgroup/cpuset/cpuset.cpus >/sys/fs/cgroup/cpuset/k8snode/cpuset.cpus
    cat /sys/fs/cgroup/cpuset/cpuset.mems >/sys/fs/cgroup/cpuset/k8snode/cpuset.mems
}

service() {
    local name=$1
    shift
    setsid "$@" >>"/var/log/services/$name.log" 2>&1 </dev/null &
    echo $! >"/run/$name.pid"
}

kubernetes() {
    local keys=/etc/k8s
    service etcd etcd --data-dir /var/lib/etcd/k8s --unsafe-no-fsync
    service containerd containerd
    service apiserver kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=10.77.0.2 \
        --tls-cert-file=$keys/apiserver.crt --tls-private-key-file=$keys/apiserver.key --client-ca-file=$keys/ca.crt \
        --token-auth-file=$keys/tokens.csv --service-account-key-file=$keys/accounts.key \
        --service-account-signing-key-file=$keys/accounts.key --service-account-issuer=https://kubernetes.default.svc \
        --authorization-mode=Node,RBAC --allow-privileged=true --service-cluster-ip-range=10.96.0.0/16 \
        --kubelet-client-certificate=$keys/admin.crt --kubelet-client-key=$keys/admin.key \
        --kubelet-preferred-address-types=InternalIP
    until kubectl get --raw /readyz >/dev/null 2>&1; do sleep 0.3; done
    service controllers kube-controller-manager --kubeconfig=$keys/controllers.conf --root-ca-file=$keys/ca.crt \
        --service-account-private-key-file=$keys/accounts.key --use-service-account-credentials=true --leader-elect=false
    service scheduler kube-scheduler --kubeconfig=$keys/scheduler.conf --leader-elect=false
    service proxy kube-proxy --kubeconfig=$keys/proxy.conf --hostname-override=node1 --proxy-mode=iptables \
        --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0
    service kubelet kubelet --config=$keys/kubelet.yaml --kubeconfig=$keys/node.conf --hostname-override=node1 \
        --node-ip=10.77.0.2 --container-runtime=remote --container-runtime-endpoint=unix:///run/containerd/containerd.sock
    service api kubectl proxy --unix-socket=/run/api.sock # for programs outside of the node
}

if [ $# -gt 0 ]; then
    enter "$1"
fi
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root
mkdir -p /var/log/services
network
control_groups
kubernetes
while true; do wait -n || sleep 1; done # process 1 has to reap orphans
