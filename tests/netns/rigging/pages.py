"""Take configurations from the documentation, so that the tests run what it shows."""

import re
import textwrap
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"
NGINX = """user www-data; daemon off; pid /dev/shm/pid; events {}
http { access_log off; client_body_temp_path /dev/shm/a; proxy_temp_path /dev/shm/b; fastcgi_temp_path /dev/shm/c;
uwsgi_temp_path /dev/shm/d; scgi_temp_path /dev/shm/e; BLOCK }"""
# Sections that are followed apart from the rest of their page, because they need another network or other programs.
PARTS = {
    "container-allowlist": ("containers", ["Allow only some domains"]),
    "container-proxy": ("containers", ["Send a container through a proxy"]),
    "hosts": ("proxy", ["Confine a user to a VPN"]),
    "load-balancer": ("sidecar", ["Behind a load balancer"]),
    "proxies": ("gateway", ["Use another proxy"]),
    "testing": ("python", ["Write tests with pytest", "Tests that talk to other hosts"]),
    "udp": ("sidecar", ["Intercept UDP"]),
    "verify": ("status", ["Verify the rules with test packets"]),
}


def page(guide):
    """Return the text of one of ``PARTS``, or that of a guide without its parts."""
    name, headings = PARTS.get(guide, (guide, None))
    texts = re.split(r"(?m)^(?=## )", (DOCS / "guides" / f"{name}.md").read_text())
    sections = {text.partition("\n")[0].lstrip("# "): text for text in texts}
    if headings is None:
        in_parts = {heading for owner, part in PARTS.values() if owner == name for heading in part}
        headings = [heading for heading in sections if heading not in in_parts]
    return "".join(sections[heading] for heading in headings)


def block(guide, language):
    """Return a guide's first code block in ``language``."""
    blocks = re.findall(rf"(?ms)^ *```{language}\n(.*?)^ *```$", page(guide))
    return textwrap.dedent(blocks[0])


def proxy_file(name):
    return {name: (DOCS / "proxies" / name).read_text()}
