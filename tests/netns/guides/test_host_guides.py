"""Follow the guides for hosts and routers from top to bottom. ``$`` is the prompt of the router."""

import contextlib

import pytest

from tests.netns.guides.guide_reader import commands
from tests.netns.guides.router import Router
from tests.netns.rigging.home import LOOPBACK
from tests.netns.rigging.pages import DOCS, NGINX, block, page

pytestmark = [pytest.mark.slow, pytest.mark.needs("curl", "microsocks", "nginx", "nsenter")]

GUIDES = ("apply", "front-proxy", "gateway", "hosts", "keep-applied", "proxies", "status", "verify")


def start_other_programs(reader, guide):
    if guide == "front-proxy":
        reader.serve(reader.router, LOOPBACK, 8080)
        config = {"a.conf": NGINX.replace("BLOCK", block(guide, "nginx"))}
        reader.launch(reader.router, "nginx -e stderr -c /dev/shm/a.conf", 80, config)
    if guide == "proxies":
        listener = reader.socket(reader.router, "::")  # stands for mitmproxy
        listener.bind(("::", 8080))
        listener.listen()
        reader.save("phone.yaml", (DOCS / "examples/phone.yaml").read_text())


@pytest.mark.parametrize("guide", GUIDES)
def test_the_steps_work_and_can_be_undone(guide, tmp_path):
    assert list(commands(block(guide, "console")))
    with contextlib.ExitStack() as stack:
        reader = Router(stack, tmp_path)
        start_other_programs(reader, guide)
        reader.follow(page(guide))
        assert "meshnet" not in reader.shell("nft list ruleset").stdout.lower()
        assert all(process.poll() is not None for process in reader.processes[1:]), "only the SOCKS server stays"
