"""Networks and commands for the tests that use the real kernel.

Take the smallest network that shows the behaviour. Each is deleted after the test.

- One namespace: The fixture `namespace`, which needs no import
- A client and a pod: The fixture `pod`, which needs no import
- A client, a gateway and a server: `GatewaySite`, or the fixture `site`, in `sites`
- A router with two devices, a relay and web servers: `Home`, in `home`
- The same with name servers, upstream proxies and `meshnet up`: `Office`, or the fixture `office`, in `egress`
- A home server behind a VPS: `TunnelSite`, in `tunnels`
- A host with `meshnet unwrap`, and a sender: `UnwrapSite`, in `unwrapping`

Import a fixture under its own name, as in `from tests.netns.rigging.sites import site as site`, so that ruff keeps it.
For another shape, call the fixture `scratch` for each namespace, and join them with `scratch.connect`, `scratch.route`
and `scratch.forward`.

`shell` runs `ip`, `nft` and the like in a namespace. `commands` runs meshnet, and fails the test on a traceback.
"""
