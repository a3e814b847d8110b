"""Convert CA certificates to a Java keystore (JKS)."""

from __future__ import annotations

import contextlib
import struct
from binascii import a2b_base64
from hashlib import sha1

from meshnet.sandbox.launch.trust import PEM_BEGIN

KEYSTORE_PATHS = ("/etc/ssl/certs/java/cacerts", "/etc/pki/ca-trust/extracted/java/cacerts")
"""The system's Java trust stores: Debian and Alpine, then Red Hat."""

MAGIC = 0xFEEDFEED
VERSION = 2
TRUSTED_CERT_TAG = 2
PEM_END = "-----END CERTIFICATE-----"
PASSWORD = "changeit"  # noqa: S105
"""The default keystore password."""
SALT = b"Mighty Aphrodite"
"""The fixed salt of the JKS checksum."""


def build_keystore(pem_text: str) -> bytes:
    """Return a JKS keystore that contains the certificates in ``pem_text``."""
    certificates = []
    for part in pem_text.split(PEM_BEGIN)[1:]:
        with contextlib.suppress(ValueError):  # skip invalid base64, as OpenSSL does
            certificates.append(a2b_base64(part.partition(PEM_END)[0]))
    store = struct.pack(">3I", MAGIC, VERSION, len(certificates))
    for index, certificate in enumerate(certificates):
        # Each entry has a tag, an alias, a creation time, a certificate type and the length-prefixed certificate.
        store += (
            struct.pack(">I", TRUSTED_CERT_TAG)
            + _length_prefixed(str(index))
            + struct.pack(">Q", 0)
            + _length_prefixed("X.509")
        )
        store += struct.pack(">I", len(certificate)) + certificate
    return store + sha1(PASSWORD.encode("utf-16-be") + SALT + store).digest()  # noqa: S324


def _length_prefixed(text: str) -> bytes:
    return struct.pack(">H", len(text)) + text.encode()
