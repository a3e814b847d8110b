# Past attempts to preserve the client's address through a sidecar, reduced to the rules that decide the outcome.
# The proxy has gid 1337, and listens on 15006 (inbound) and 15001 (outbound). Mark 1337 routes a packet to lo.

# A case gets `always` and the parts that it lists, in the order in which they appear here.
parts:
  mangle:
    # Remember which connections the proxy opened from a client's address.
    save:
      - PREROUTING -p tcp -m mark --mark 1337 -j CONNMARK --save-mark
    # Let those connections reach the application.
    skip-marked:
      - PREROUTING -p tcp -m mark --mark 1337 -j ACCEPT
    # On lo, intercept only the proxy's unmarked connections to its own pod, which are tagged with 1338.
    skip-local:
      - OUTPUT -o lo -m mark --mark 1337 -j ACCEPT
      - OUTPUT -o lo ! -s 127.0.0.6 ! -d 127.0.0.1 -p tcp -m owner --gid-owner 1337 -j MARK --set-mark 1338
      - PREROUTING -i lo -m mark ! --mark 1338 -j ACCEPT
    # Two ways to deliver the later packets of a connection locally.
    by-socket:
      - PREROUTING -p tcp -m socket -j MARK --set-mark 1337
      - PREROUTING -p tcp -m socket -j ACCEPT
    by-state:
      - PREROUTING -p tcp -m conntrack --ctstate ESTABLISHED -j MARK --set-mark 1337
      - PREROUTING -p tcp -m conntrack --ctstate ESTABLISHED -j ACCEPT
    tproxy:
      - PREROUTING -p tcp ! -d 127.0.0.1 -j TPROXY --on-port 15006 --tproxy-mark 1337
    tproxy-wrong-port:
      - PREROUTING -p tcp ! -d 127.0.0.1 -j TPROXY --on-port 15001 --tproxy-mark 1337
    # Two ways to route the application's replies back to the proxy.
    loopback-replies:
      - OUTPUT -p tcp -s 127.0.0.1 ! -d 127.0.0.1 -j MARK --set-mark 1337
    restore:
      - OUTPUT -p tcp -m connmark --mark 1337 -j CONNMARK --restore-mark
  nat:
    redirect:
      - PREROUTING -p tcp -j REDIRECT --to-ports 15006
    nat-skip-marked:
      - OUTPUT -m mark --mark 1337 -j ACCEPT
    # The first rule is meant for a pod that calls itself. It also catches a proxy with uid 1337 that uses the
    # client's address, which is why several cases work only for uid 0.
    always:
      - OUTPUT -p tcp -o lo ! -s 127.0.0.6 ! -d 127.0.0.1 -m owner --uid-owner 1337 -j REDIRECT --to-ports 15006
      - OUTPUT -p tcp ! -o lo -m owner ! --gid-owner 1337 -j REDIRECT --to-ports 15001

# `measured` maps the proxy's uid to the outcomes with route_localnet 0 and 1.
# They were measured on Linux 6.18 with iptables-legacy 1.8.9 and Envoy 1.40.
cases:
  redirect-to-loopback:
    about: REDIRECT, and the proxy connects to 127.0.0.1
    cause: The proxy opens a second connection, to 127.0.0.1, so the kernel gives it the source address 127.0.0.1.
    parts: [redirect]
    connectTo: loopback
    measured: {0: [127.0.0.1, 127.0.0.1], 1337: [127.0.0.1, 127.0.0.1]}
  redirect-passthrough:
    about: REDIRECT, and the proxy connects from 127.0.0.6
    cause: The proxy opens a second connection, and binds it to 127.0.0.6 so that the rules don't intercept it again.
    parts: [redirect]
    measured: {0: [127.0.0.6, 127.0.0.6], 1337: [127.0.0.6, 127.0.0.6]}
  tproxy-to-loopback:
    about: TPROXY, and the proxy connects to 127.0.0.1
    cause: TPROXY keeps the addresses only as far as the proxy. Its second connection, to 127.0.0.1, comes from 127.0.0.1.
    parts: [by-socket, tproxy]
    connectTo: loopback
    measured: {0: [127.0.0.1, 127.0.0.1], 1337: [127.0.0.1, 127.0.0.1]}
  tproxy-passthrough-no-bypass:
    about: TPROXY also intercepts the proxy's connections from 127.0.0.6
    cause: The proxy's connection to the application passes PREROUTING on lo, where no rule exempts it from TPROXY.
    parts: [save, skip-marked, by-state, tproxy, restore]
    measured: {0: [loop, loop], 1337: [loop, loop]}
  original-src-no-fix:
    about: The proxy uses the client's address, but nothing routes replies back to it
    cause: The application replies to the client's address. The kernel routes that away from the proxy, whose connection is never answered.
    parts: [by-socket, tproxy]
    connectTo: loopback
    originalSource: true
    measured: {0: [reset, reset], 1337: [reset, reset]}
  original-src-mark-loopback-replies:
    about: A rule marks the replies from 127.0.0.1
    cause: Without route_localnet, the kernel finds no route from 127.0.0.1 to the client, and drops the reply before a rule can mark it.
    parts: [by-socket, tproxy, loopback-replies]
    connectTo: loopback
    originalSource: true
    measured: {0: [reset, 10.244.9.20], 1337: [reset, 10.244.9.20]}
  first-fix-meets-pod-ip:
    about: Marked replies from 127.0.0.1, with a proxy that connects to the pod's address
    cause: No rule exempts the proxy's connection to the pod's address, so that connection is intercepted again.
    parts: [by-socket, tproxy, loopback-replies]
    originalSource: true
    measured: {0: [loop, loop], 1337: [loop, loop]}
  first-fix-meets-pod-ip-marked:
    about: Marked replies from 127.0.0.1, with a proxy that marks its connections to the pod's address
    cause: The proxy marks its connection to the pod's address, but no rule exempts that mark, so the connection is intercepted again.
    parts: [by-socket, tproxy, loopback-replies]
    originalSource: true
    mark: 1337
    measured: {0: [loop, loop], 1337: [loop, loop]}
  tproxy-to-outbound-listener:
    about: TPROXY sends inbound traffic to the outbound listener
    cause: The outbound listener connects to the original destination, which is this pod, and TPROXY intercepts that connection again.
    parts: [by-state, tproxy-wrong-port]
    measured: {0: [loop, loop], 1337: [loop, loop]}
  connmark:
    about: CONNMARK copies the proxy's mark to the replies
    cause: The nat rule for a pod that calls itself also matches the connection that a proxy with uid 1337 opens from the client's address.
    parts: [save, skip-marked, by-state, tproxy, restore]
    originalSource: true
    mark: 1337
    measured: {0: [10.244.9.20, 10.244.9.20], 1337: [loop, loop]}
  connmark-no-mark-return:
    about: The CONNMARK fix, without exempting marked packets from TPROXY
    cause: The proxy's marked connection passes PREROUTING on lo, where TPROXY hands it back to the proxy.
    parts: [save, by-state, tproxy, restore]
    originalSource: true
    mark: 1337
    measured: {0: [loop, loop], 1337: [loop, loop]}
  connmark-to-loopback:
    about: The CONNMARK fix, with a proxy that connects to 127.0.0.1
    cause: Without route_localnet, the kernel finds no route from 127.0.0.1 to the client, and drops the reply before CONNMARK can restore its mark.
    parts: [save, skip-marked, by-state, tproxy, restore]
    connectTo: loopback
    originalSource: true
    mark: 1337
    measured: {0: [reset, 10.244.9.20], 1337: [reset, 10.244.9.20]}
  current:
    about: The design of Istio's TPROXY mode, with a proxy that uses the client's address
    cause: The nat rule for a pod that calls itself also matches the connection that a proxy with uid 1337 opens from the client's address.
    parts: [save, skip-marked, skip-local, by-state, tproxy, restore]
    originalSource: true
    mark: 1337
    measured: {0: [10.244.9.20, 10.244.9.20], 1337: [reset, loop]}
  current-plus-nat-mark-return:
    about: Istio's design, with marked packets also exempt in the nat table
    parts: [save, skip-marked, skip-local, by-state, tproxy, restore, nat-skip-marked]
    originalSource: true
    mark: 1337
    measured: {0: [10.244.9.20, 10.244.9.20], 1337: [10.244.9.20, 10.244.9.20]}
  current-passthrough:
    about: Istio's design, with a proxy that connects from 127.0.0.6
    cause: The proxy opens a second connection, and binds it to 127.0.0.6 so that the rules don't intercept it again.
    parts: [save, skip-marked, skip-local, by-state, tproxy, restore]
    measured: {0: [127.0.0.6, 127.0.0.6], 1337: [127.0.0.6, 127.0.0.6]}
  connmark-no-restore:
    about: The CONNMARK fix, without restoring the mark on replies
    cause: The replies never get the connection's mark, so they are routed to the client instead of the proxy.
    parts: [save, skip-marked, by-state, tproxy]
    originalSource: true
    mark: 1337
    measured: {0: [reset, reset], 1337: [loop, loop]}
  connmark-no-save:
    about: The CONNMARK fix, without saving the mark
    cause: The connection never gets the proxy's mark, so there is none to restore, and the replies are routed to the client.
    parts: [skip-marked, by-state, tproxy, restore]
    originalSource: true
    mark: 1337
    measured: {0: [reset, reset], 1337: [loop, loop]}
  redirect-connmark:
    about: REDIRECT with CONNMARK preserves the client's address without TPROXY
    parts: [save, restore, redirect, nat-skip-marked]
    originalSource: true
    mark: 1337
    measured: {0: [10.244.9.20, 10.244.9.20], 1337: [10.244.9.20, 10.244.9.20]}
  current-no-policy-route:
    about: Istio's design, without the policy rule that returns replies to the proxy
    cause: The replies have the mark, but no policy rule acts on it, so they are routed to the client.
    parts: [save, skip-marked, skip-local, by-state, tproxy, restore]
    originalSource: true
    mark: 1337
    policyRouting: false
    measured: {0: [reset]}
  current-passthrough-no-policy-route:
    about: Istio's design needs no policy rule if the proxy connects from 127.0.0.6
    cause: The proxy opens a second connection, and binds it to 127.0.0.6 so that the rules don't intercept it again.
    parts: [save, skip-marked, skip-local, by-state, tproxy, restore]
    policyRouting: false
    measured: {0: [127.0.0.6]}
