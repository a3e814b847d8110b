"""Follow the guides for hosts and routers from top to bottom. ``$`` is the prompt of the router."""

import contextlib

import pytest

from tests.netns.guides.guide_reader import commands
from tests.netns.guides.router import Router
from tests.netns.rigging.home import LOOPBACK, RELAY
from tests.netns.rigging.pages import NGINX, block, page

pytestmark = [pytest.mark.slow, pytest.mark.needs("curl", "microsocks", "nginx", "nsenter")]

GUIDES = ("apply", "front-proxy", "gateway", "hosts", "keep-applied", "status", "verify")
LAN_SPEC = """
apiVersion: meshnet/v1
kind: Host
name: lan
rules:
- {from: {interfaces: [lan0]}, to: {ports: [443]}, transport: tcp, action: tproxy, port: 12345}
"""


@contextlib.contextmanager
def prepared(reader, guide):
    """Set up what a guide takes for granted."""
    if guide == "front-proxy":
        reader.serve(reader.router, LOOPBACK, 8080)
        config = {"a.conf": NGINX.replace("BLOCK", block(guide, "nginx"))}
        reader.launch(reader.router, "nginx -e stderr -c /dev/shm/a.conf", 80, config)
    if guide == "status":
        reader.type(f"meshnet up --from-interface lan0 --proxy socks5://{RELAY[4]}:1080 --allow example.com", ["ready"])
        reader.output("curl -s http://example.com/ && ! curl -s http://example.org/", "laptop")
    if guide == "verify":
        reader.output("meshnet apply -", text=LAN_SPEC)
    yield
    if guide == "status":
        reader.type(None, ["meshnet: removed up-lan0"])
    if guide == "verify":
        reader.output("meshnet remove --name lan")


@pytest.mark.parametrize("guide", GUIDES)
def test_the_steps_work_and_can_be_undone(guide, tmp_path):
    assert list(commands(block(guide, "console")))
    with contextlib.ExitStack() as stack:
        reader = Router(stack, tmp_path)
        with prepared(reader, guide):
            reader.follow(page(guide))
        assert "meshnet" not in reader.shell("nft list ruleset").stdout.lower()
        assert all(process.poll() is not None for process in reader.processes[1:]), "only the SOCKS server stays"


def test_one_user_goes_through_the_proxy(tmp_path):
    with contextlib.ExitStack() as stack:
        reader = Router(stack, tmp_path)
        reader.type(f"meshnet up --from-user alice --proxy socks5://{RELAY[4]}:1080", ["ready"])
        reader.type("sudo -u alice curl -sS http://example.com/", [RELAY[4]])
        reader.type(None, ["meshnet: removed up-alice"])
