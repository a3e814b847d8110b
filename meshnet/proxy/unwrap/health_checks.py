"""Recognise frpc's HTTP health check, which has no PROXY header even if all of its other connections do.

Behind a sender that adds no headers at all, a visitor could imitate the check. So the application sees it come from an
address that no host has, and never from the sender's, which it may trust.
"""

from __future__ import annotations

import re

from meshnet.core.model.cidr import parse_address
from meshnet.core.model.errors import NotAllowed
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.wire.proxy_header import ProxyHeader, parse_header

CHECKER = Endpoint("248.0.0.1", 0)
"""Reserved, and outside the range that stands for IPv6 clients, so that a ban of one of those can't hit it."""

# What Go's HTTP client writes, in one piece. The user's own headers come before the last one.
REQUEST = re.compile(
    rb"GET /\S* HTTP/1\.1\r\n"
    rb"Host: \S+\r\n"
    rb"User-Agent: Go-http-client/1\.1\r\n"
    rb"(?:[^\r\n]+\r\n)*"
    rb"Accept-Encoding: gzip\r\n\r\n"
)


def parse_header_or_check(data: bytes) -> ProxyHeader | None:
    """Like ``parse_header``, but return a header of no length that names CHECKER for a health check."""
    try:
        return parse_header(data)
    except NotAllowed:
        if not REQUEST.fullmatch(data):
            raise
    return ProxyHeader(0, (*parse_address(CHECKER.host), CHECKER.port))
