"""Learn from a proxy's configuration what its ports expect, and how it connects onward.

The readers find these settings:

- Backend servers that get the client's address: HAProxy, nginx, Squid, sslh, go-mmproxy, stunnel and ``meshnet
  unwrap``.
- Whether a port expects configured clients, REDIRECT or TPROXY: Squid, V2Ray, Xray, sing-box, Clash, Tor, Privoxy and
  ss-redir.
- A relay's or resolver's address: V2Ray, Xray, sing-box, ss-redir, redsocks and dnsmasq.
- Marks and fake IPs: V2Ray, Xray, sing-box and Clash.
- Ports that demand a PROXY header: HAProxy and nginx.
"""
