#!/bin/bash
# Runs Cilium's agent as a process of the node. A node runs this at each boot, as /etc/provider. Running it again restarts
# the agent, with the settings in /etc/cilium.
set -euo pipefail
CGROUPS=/run/cilium/cgroupv2

prepare() {
  # The agent sets these for the whole kernel, which the nodes share with the host. Give it files instead.
  for name in kernel/{unprivileged_bpf_disabled,timer_migration} net/core/{bpf_jit_enable,fb_tunnels_only_for_init_net}; do
    [ -e "/proc/sys/$name" ] || continue
    cat "/proc/sys/$name" >"/run/${name##*/}"
    mount --bind "/run/${name##*/}" "/proc/sys/$name"
  done
  mount -t bpf bpf /sys/fs/bpf
  mount --mkdir -t cgroup2 cgroup2 $CGROUPS
  mkdir -p /host /var/lib/cilium
  ln -sfn /proc /host/proc
  ln -sfn /etc /host/etc
  cp -r /share/cilium/bpf /var/lib/cilium/
  [ -e /opt/cni/bin/cilium-cni ] || cp /share/cilium/cilium-cni /opt/cni/bin/
}

if [ -e /run/cilium-agent.pid ]; then
  pid=$(cat /run/cilium-agent.pid)
  kill -KILL -- "-$pid" || true
  while [ -e "/proc/$pid" ]; do sleep 0.1; done
else
  prepare
fi
# The agent hooks the sockets of every process below this cgroup, so it must be the one that machines.sh has made.
if [ "$(stat -c %i $CGROUPS)" != "$(cat /var/cgroup2-id)" ]; then
  echo "$CGROUPS is not this node's own cgroup" >&2
  exit 1
fi
echo $$ >/run/cilium-agent.pid
# As in its container, TMPDIR is on another file system. containerd 2.1 doesn't notice a network that is moved in from there.
TMPDIR=/run K8S_NODE_NAME=$(uname -n) exec /share/cilium/cilium-agent --config-dir=/etc/cilium --k8s-kubeconfig-path="$KUBECONFIG" --enable-gops=false
