about: The sidecar keeps the client's address under rp_filter and src_valid_mark
symptom: With src_valid_mark and Istio's TPROXY rules, the client's connection times out.
cause: The reverse path lookup uses TPROXY's mark and finds lo. The kernel then drops the client's packets as martians.
fix: Use meshnet's default profile, which then leaves out the mark, or set src_valid_mark to 0. A strict rp_filter does no harm.
problemVariant: src_valid_mark
fixVariant: "src_valid_mark, meshnet's rules"
families: [ipv4]
spec: {inbound: {mode: tproxy, originalSource: true}}
variants:
  - name: rp_filter
    sysctls: [net/ipv4/conf/all/rp_filter=1]
  - name: "rp_filter, redirect"
    spec: {inbound: {mode: redirect, originalSource: true}}
    sysctls: [net/ipv4/conf/all/rp_filter=1]
  - name: src_valid_mark
    spec: {profile: istio, inbound: {mode: tproxy, originalSource: true}}
    sidecar: {uid: 0, gid: 1337}
    sysctls: [net/ipv4/conf/all/src_valid_mark=1]
    outcomes: [{name: client, expect: timeout, through: direct}]
  - name: "src_valid_mark, meshnet's rules"
    sysctls: [net/ipv4/conf/all/src_valid_mark=1]
  - name: "src_valid_mark, redirect"
    spec: {inbound: {mode: redirect, originalSource: true}}
    sysctls: [net/ipv4/conf/all/src_valid_mark=1]
  - name: no route_localnet
    sysctls: [net/ipv4/conf/all/route_localnet=0]
steps:
  - {name: client, do: request, expect: client, through: inbound}
