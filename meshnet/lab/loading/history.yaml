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
    skip-passthrough:
      - PREROUTING -i lo -s 127.0.0.6 -j ACCEPT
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
# `fixed` is what the fix changes in the first setup that fails. `istio` lists pages of Istio's repository.
cases:
  redirect-to-loopback:
    about: With REDIRECT, every client appears as 127.0.0.1
    istio: [issues/5679]
    symptom: The application logs 127.0.0.1 for every client.
    cause: The proxy opens a second connection, to 127.0.0.1, so the kernel gives it the source address 127.0.0.1.
    parts: [redirect]
    connectTo: loopback
    measured: {0: [127.0.0.1, 127.0.0.1], 1337: [127.0.0.1, 127.0.0.1]}
    fix: Connect from the client's address, and mark the replies from 127.0.0.1 so that they return to the proxy. This needs route_localnet, but not TPROXY.
    fixed: {add: [loopback-replies], originalSource: true, routeLocalnet: 1}
  redirect-passthrough:
    about: With REDIRECT, every client appears as 127.0.0.6
    symptom: The application logs 127.0.0.6 for every client.
    cause: The proxy opens a second connection, and binds it to 127.0.0.6 so that the rules don't intercept it again.
    parts: [redirect]
    measured: {0: [127.0.0.6, 127.0.0.6], 1337: [127.0.0.6, 127.0.0.6]}
    fix: Connect from the client's address with a mark, and let two CONNMARK rules copy that mark to the replies.
    fixed: {add: [save, restore], originalSource: true, mark: 1337}
  tproxy-to-loopback:
    about: Switching to TPROXY doesn't bring back the client's address
    istio: [issues/5679, pull/23275]
    symptom: The application still logs 127.0.0.1 for every client.
    cause: TPROXY keeps the addresses only as far as the proxy. Its second connection, to 127.0.0.1, comes from 127.0.0.1.
    parts: [by-socket, tproxy]
    connectTo: loopback
    measured: {0: [127.0.0.1, 127.0.0.1], 1337: [127.0.0.1, 127.0.0.1]}
    fix: Connect from the client's address with Envoy's original_src filter, and mark the replies from 127.0.0.1, as Istio's first fix did. This needs route_localnet.
    fixed: {add: [loopback-replies], originalSource: true, routeLocalnet: 1}
  tproxy-passthrough-no-bypass:
    about: TPROXY intercepts the proxy's own connections from 127.0.0.6
    symptom: The request fails, and Envoy connects to itself until it runs out of connections.
    cause: The proxy's connection to the application passes PREROUTING on lo, where no rule exempts it from TPROXY.
    parts: [save, skip-marked, by-state, tproxy, restore]
    measured: {0: [loop, loop], 1337: [loop, loop]}
    fix: Exempt 127.0.0.6 from TPROXY. That ends the loop, and the application sees 127.0.0.6.
    fixed: {add: [skip-passthrough], outcome: 127.0.0.6}
  original-src-no-fix:
    about: The proxy uses the client's address, and never gets a reply
    istio: [issues/5679, pull/23275]
    symptom: Envoy answers with status 503, although the application is healthy. On a TCP port, it resets the connection.
    cause: The application replies to the client's address. The kernel routes that away from the proxy, whose connection is never answered.
    parts: [by-socket, tproxy]
    connectTo: loopback
    originalSource: true
    measured: {0: [reset, reset], 1337: [reset, reset]}
    fix: Mark the replies from 127.0.0.1, so that the policy rule returns them to the proxy. This needs route_localnet.
    fixed: {add: [loopback-replies], routeLocalnet: 1}
  original-src-mark-loopback-replies:
    about: Replies from 127.0.0.1 are dropped before a rule can mark them
    istio: [pull/23275]
    symptom: Envoy answers with status 503, although the application is healthy. On a TCP port, it resets the connection.
    cause: Without route_localnet, the kernel finds no route from 127.0.0.1 to the client, and drops the reply before a rule can mark it.
    parts: [by-socket, tproxy, loopback-replies]
    connectTo: loopback
    originalSource: true
    measured: {0: [reset, 10.244.9.20], 1337: [reset, 10.244.9.20]}
    fix: Turn on route_localnet, so that the replies reach the rule that marks them.
    fixed: {routeLocalnet: 1}
  pod-address-loop:
    oldName: first-fix-meets-pod-ip
    about: The proxy loops when it connects to the pod's address instead of 127.0.0.1
    istio: [issues/23369, pull/28363]
    symptom: Requests fail. One from the pod itself makes Envoy connect to itself until it runs out of connections.
    cause: No rule exempts the proxy's connection to the pod's address, so that connection is intercepted again.
    parts: [by-socket, tproxy, loopback-replies]
    originalSource: true
    measured: {0: [loop, loop], 1337: [loop, loop]}
    fix: Mark the proxy's connection, and exempt that mark from TPROXY to end the loop. Two CONNMARK rules then bring the replies back.
    fixed: {add: [skip-marked, save, restore], mark: 1337}
  pod-address-loop-with-mark:
    oldName: first-fix-meets-pod-ip-marked
    about: Marking the proxy's connection doesn't end the loop by itself
    istio: [issues/23369, pull/28363]
    symptom: Requests fail. One from the pod itself makes Envoy connect to itself until it runs out of connections.
    cause: The proxy marks its connection to the pod's address, but no rule exempts that mark, so the connection is intercepted again.
    parts: [by-socket, tproxy, loopback-replies]
    originalSource: true
    mark: 1337
    measured: {0: [loop, loop], 1337: [loop, loop]}
    fix: Exempt the mark from TPROXY to end the loop. Two CONNMARK rules then bring the replies back.
    fixed: {add: [skip-marked, save, restore]}
  tproxy-to-outbound-listener:
    about: TPROXY sends inbound traffic to the outbound listener
    istio: [issues/23369, pull/28363]
    symptom: The request fails, and Envoy connects to itself until it runs out of connections.
    cause: The outbound listener connects to the original destination, which is this pod, and TPROXY intercepts that connection again.
    parts: [by-state, tproxy-wrong-port]
    measured: {0: [loop, loop], 1337: [loop, loop]}
    fix: Send inbound traffic to port 15006, and exempt that listener's connections from TPROXY. The application then sees 127.0.0.6.
    fixed: {add: [tproxy, skip-passthrough], remove: [tproxy-wrong-port], outcome: 127.0.0.6}
  connmark:
    about: The CONNMARK fix works only for a proxy that runs as root
    istio: [pull/28363, pull/28457]
    symptom: Requests work while the proxy runs as root. With uid 1337, they fail, or Envoy connects to itself in a loop.
    cause: The nat rule for a pod that calls itself also matches the connection that a proxy with uid 1337 opens from the client's address.
    parts: [save, skip-marked, by-state, tproxy, restore]
    originalSource: true
    mark: 1337
    measured: {0: [10.244.9.20, 10.244.9.20], 1337: [loop, loop]}
    fix: Exempt the proxy's mark in the nat table too.
    fixed: {add: [nat-skip-marked]}
  connmark-no-mark-return:
    about: TPROXY intercepts the proxy's marked connection again
    istio: [pull/28363]
    symptom: The request fails, and Envoy connects to itself until it runs out of connections.
    cause: The proxy's marked connection passes PREROUTING on lo, where TPROXY hands it back to the proxy.
    parts: [save, by-state, tproxy, restore]
    originalSource: true
    mark: 1337
    measured: {0: [loop, loop], 1337: [loop, loop]}
    fix: Exempt marked packets from TPROXY.
    fixed: {add: [skip-marked]}
  connmark-to-loopback:
    about: Replies from 127.0.0.1 are dropped before CONNMARK sees them
    symptom: Envoy answers with status 503, although the application is healthy. On a TCP port, it resets the connection.
    cause: Without route_localnet, the kernel finds no route from 127.0.0.1 to the client, and drops the reply before CONNMARK can restore its mark.
    parts: [save, skip-marked, by-state, tproxy, restore]
    connectTo: loopback
    originalSource: true
    mark: 1337
    measured: {0: [reset, 10.244.9.20], 1337: [reset, 10.244.9.20]}
    fix: Turn on route_localnet, so that the replies reach the CONNMARK rule.
    fixed: {routeLocalnet: 1}
  istio-tproxy-non-root:
    oldName: current
    about: Istio's TPROXY rules fail unless the proxy runs as root
    istio: [pull/28457]
    symptom: Requests work while the proxy runs as root. With uid 1337, they fail, or Envoy connects to itself in a loop.
    cause: The nat rule for a pod that calls itself also matches the connection that a proxy with uid 1337 opens from the client's address.
    parts: [save, skip-marked, skip-local, by-state, tproxy, restore]
    originalSource: true
    mark: 1337
    measured: {0: [10.244.9.20, 10.244.9.20], 1337: [reset, loop]}
    fix: Exempt the proxy's mark in the nat table, before the rule for a pod that calls itself.
    fixed: {add: [nat-skip-marked]}
  istio-tproxy-any-user:
    oldName: current-plus-nat-mark-return
    about: One more nat rule makes Istio's TPROXY rules work for any uid
    parts: [save, skip-marked, skip-local, by-state, tproxy, restore, nat-skip-marked]
    originalSource: true
    mark: 1337
    measured: {0: [10.244.9.20, 10.244.9.20], 1337: [10.244.9.20, 10.244.9.20]}
  istio-tproxy-passthrough:
    oldName: current-passthrough
    about: With TPROXY alone, every client still appears as 127.0.0.6
    symptom: The application logs 127.0.0.6 for every client.
    cause: The proxy opens a second connection, and binds it to 127.0.0.6 so that the rules don't intercept it again.
    parts: [save, skip-marked, skip-local, by-state, tproxy, restore]
    measured: {0: [127.0.0.6, 127.0.0.6], 1337: [127.0.0.6, 127.0.0.6]}
    fix: Connect from the client's address, with mark 1337. The rules already bring the replies back.
    fixed: {originalSource: true, mark: 1337}
  connmark-no-restore:
    about: Replies are lost because no rule restores their mark
    istio: [pull/28363]
    symptom: Envoy answers with status 503, although the application is healthy. On a TCP port, it resets the connection.
    cause: The replies never get the connection's mark, so they are routed to the client instead of the proxy.
    parts: [save, skip-marked, by-state, tproxy]
    originalSource: true
    mark: 1337
    measured: {0: [reset, reset], 1337: [loop, loop]}
    fix: Copy the connection's mark to the replies with CONNMARK --restore-mark.
    fixed: {add: [restore]}
  connmark-no-save:
    about: Replies are lost because no rule saves the proxy's mark
    istio: [pull/28363]
    symptom: Envoy answers with status 503, although the application is healthy. On a TCP port, it resets the connection.
    cause: The connection never gets the proxy's mark, so there is none to restore, and the replies are routed to the client.
    parts: [skip-marked, by-state, tproxy, restore]
    originalSource: true
    mark: 1337
    measured: {0: [reset, reset], 1337: [loop, loop]}
    fix: Store the proxy's mark in the connection with CONNMARK --save-mark.
    fixed: {add: [save]}
  redirect-connmark:
    about: REDIRECT with CONNMARK preserves the client's address without TPROXY
    parts: [save, restore, redirect, nat-skip-marked]
    originalSource: true
    mark: 1337
    measured: {0: [10.244.9.20, 10.244.9.20], 1337: [10.244.9.20, 10.244.9.20]}
  no-policy-rule:
    oldName: current-no-policy-route
    about: Marked replies are lost because the policy rule is missing
    symptom: Envoy answers with status 503, although the application is healthy. On a TCP port, it resets the connection.
    cause: The replies have the mark, but no policy rule acts on it, so they are routed to the client.
    parts: [save, skip-marked, skip-local, by-state, tproxy, restore]
    originalSource: true
    mark: 1337
    policyRouting: false
    measured: {0: [reset]}
    fix: Add the policy rule and the route that deliver marked packets locally.
    fixed: {policyRouting: true}
  no-policy-rule-passthrough:
    oldName: current-passthrough-no-policy-route
    about: A missing policy rule goes unnoticed while clients appear as 127.0.0.6
    symptom: The application logs 127.0.0.6 for every client.
    cause: The proxy opens a second connection, and binds it to 127.0.0.6 so that the rules don't intercept it again.
    parts: [save, skip-marked, skip-local, by-state, tproxy, restore]
    policyRouting: false
    measured: {0: [127.0.0.6]}
    fix: Connect from the client's address with mark 1337, and add the policy rule and the route that the replies then need.
    fixed: {originalSource: true, mark: 1337, policyRouting: true}
