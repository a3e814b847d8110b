# Traffic can leave the pod only through the proxy. QUIC is rejected immediately, so clients fall back to TCP.
apiVersion: meshnet/v1
kind: Interception
name: only-by-proxy
outbound: {otherwise: reject}
dns: {capture: all}
