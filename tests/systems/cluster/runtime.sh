#!/bin/bash
# A node's container runtime. machines.sh copies this script to each node, and names the runtime in /etc/runtime.
#   runtime run                     run containerd, containerd2 or crio in the foreground
#   runtime socket                  print the path of its socket
#   runtime load ARCHIVE IMAGE      import an image
#   runtime unload IMAGE            remove an image
#   runtime signal CONTAINER NAME   send a signal to a container's first process
set -euo pipefail
RUNTIME=$(cat /etc/runtime)
PAUSE=localhost/pause:1

containerd:run() {
  cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$PAUSE"
restrict_oom_score_adj = true
disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/opt/cni/bin"
END
  exec containerd
}

containerd2:run() {
  if [ ! -e /usr/local/bin/containerd ]; then
    cp /opt/next/usr/bin/* /usr/local/bin/
    cp /opt/next/usr/lib/cni/* /opt/cni/bin/
    containerd config default | sed -E \
      -e "s|^( *sandbox =).*|\1 '$PAUSE'|" \
      -e 's/^( *(restrict_oom_score_adj|disable_apparmor) =).*/\1 true/' \
      -e 's|/usr/lib/cni|/opt/cni/bin|' >/etc/containerd/config.toml
  fi
  exec containerd
}

containerd:socket() { echo /run/containerd/containerd.sock; }
containerd:load() { ctr -n k8s.io images import "$1"; }
containerd:unload() { ctr -n k8s.io images rm "$1"; }
containerd:signal() { ctr -n k8s.io tasks kill -s "$2" "$1"; }

crio:run() {
  mkdir -p /etc/crio /var/tmp
  # The host may lack CAP_SYS_RESOURCE and the hugetlb cgroup, and CRI-O has no setting to do without them.
  cat >/usr/local/bin/modest-crun <<'END'
#!/bin/bash
modest='.capabilities |= map_values(. - ["CAP_SYS_RESOURCE"]) | .oomScoreAdj |= ([. // 0, 0] | max)'
edit() { json=$(jq "$2" "$1") && echo "$json" >"$1"; }
for argument; do
  case ${previous:-} in
    --bundle) edit "$argument/config.json" ".process |= ($modest) | del(.linux.resources.hugepageLimits)" ;;
    --process) edit "$argument" "$modest" ;; # for exec, and so for probes
  esac
  previous=$argument
done
exec crun "$@"
END
  chmod +x /usr/local/bin/modest-crun
  cat >/etc/crio/crio.conf <<END
[crio.runtime]
cgroup_manager = "cgroupfs"
pinns_path = "/share/crio/pinns"
irqbalance_config_restore_file = "disable"
[crio.runtime.runtimes.crun]
runtime_path = "/usr/local/bin/modest-crun"
runtime_root = "/run/crun"
monitor_cgroup = "pod"
[crio.image]
pause_image = "$PAUSE"
pause_command = "/catatonit"
END
  exec /share/crio/crio
}

crio:socket() { echo /run/crio/crio.sock; }
crio:load() { skopeo copy --quiet "docker-archive:$1" "containers-storage:$2"; }
crio:unload() { skopeo delete "containers-storage:$1" || true; } # it fails for a missing image, unlike ctr
crio:signal() { crun --root /run/crun kill "$1" "$2"; }

if [ "$1" = run ]; then "$RUNTIME:run"; else "${RUNTIME%2}:$1" "${@:2}"; fi
