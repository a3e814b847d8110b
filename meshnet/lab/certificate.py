"""A proxy that demands a certificate of its clients, as sidecars of a mesh with mutual TLS do.

One certificate is enough here: it is its own authority, and the proxy and its clients all show it.
"""

from __future__ import annotations

import os
import ssl
from functools import cache

from meshnet.kernel.run import run
from meshnet.lab.installed import openssl_binary
from meshnet.model.errors import ToolError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

TLS = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext"
KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "/dev/stdout")


@cache
def certificate() -> str:
    """A key and its certificate in one text (PEM), new in each process. ToolError."""
    made = run([openssl_binary(), "req", "-x509", *KEY, "-days", "2", "-subj", "/CN=lab", "-out", "/dev/stdout"])
    if not made.ok:
        raise ToolError("openssl made no certificate", detail=made.err)
    return made.out


def require_mutual_tls(bootstrap: dict[str, Any]) -> None:
    """Have the inbound listener of an Envoy take TLS alone, from clients that show the certificate."""
    text = {"inline_string": certificate()}
    common = {
        "tls_certificates": [{"certificate_chain": text, "private_key": text}],
        "validation_context": {"trusted_ca": text},
    }
    config = {"@type": TLS, "require_client_certificate": True, "common_tls_context": common}
    for listener in bootstrap["static_resources"]["listeners"]:
        if listener["name"] == "virtualInbound":
            for chain in listener["filter_chains"]:
                chain["transport_socket"] = {"name": "envoy.transport_sockets.tls", "typed_config": config}


def client_context(*, with_certificate: bool) -> ssl.SSLContext:
    """TLS of a client that takes no other certificate from its server, and shows it itself or none."""
    context = ssl.create_default_context(cadata=certificate())
    context.check_hostname = False
    if not with_certificate:
        return context
    file = os.memfd_create("certificate")  # the ssl module reads a key from files alone
    try:
        os.write(file, certificate().encode())
        context.load_cert_chain(f"/proc/self/fd/{file}")
    finally:
        os.close(file)
    return context
