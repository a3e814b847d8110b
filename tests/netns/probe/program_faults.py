"""Random faults of a running pod's programs. Each is a context manager like those in ``pod_faults``."""

import signal
from contextlib import contextmanager
from functools import partial

from tests.netns.probe import envoy_edits as edits
from tests.netns.rigging.pods import LOOPBACK


def draw_program_fault(rng, running):
    setup = running.setup
    faults = [
        restarted_proxy(running, "another id", uid=1500),
        restarted_proxy(running, "the other source", inbound={"originalSource": not setup.keeps_source}),
        restarted_proxy(
            running, "the other mode", inbound={"mode": "redirect" if setup.mode == "tproxy" else "tproxy"}
        ),
        restarted_proxy(running, "another mark", marks={"inbound": rng.choice([7, 123, 1400])}),
        restarted_proxy(running, "another passthrough address", passthrough={"ipv4": "127.0.0.9"}),
        restarted_proxy(running, "no capability", has_capability=False),
        dead_proxy(running),
        moved_application(running, "a dead application", None),
        moved_application(running, "an application on localhost", LOOPBACK),
    ]
    kinds = [faults]
    if setup.proxy == "envoy":
        kinds += [inbound_faults(running), outbound_faults(running)]
    if setup.proxy != "plain" and len(setup.families) > 1:
        kinds.append([restarted_proxy(running, "one family", families=[f"ipv{rng.choice(setup.families)}"])])
    if setup.has_dns:
        kinds.append(dns_faults(running))
    return rng.choice(rng.choice(kinds))


def inbound_faults(running):
    """Return faults of Envoy's inbound listener. Most of them harm only some protocols."""
    return [
        restarted_proxy(running, "no chain for one family", edit_envoy=edits.drop_last_family),
        restarted_proxy(running, "a filter that waits for the client", edit_envoy=edits.wait_for_client),
        restarted_proxy(running, "a PROXY header", edit_envoy=edits.send_proxy_header),
        *(
            []
            if running.setup.protocol == "http"
            else [restarted_proxy(running, "HTTP", envoy_flags=("--http", "8080"))]
        ),
    ]


def outbound_faults(running):
    return [
        restarted_proxy(running, "no outbound original_dst", edit_envoy=edits.forget_outbound_destination),
        restarted_proxy(running, "only IPv4 outbound", edit_envoy=edits.serve_only_ipv4_outbound),
        restarted_proxy(running, "no outbound connections", edit_envoy=edits.allow_no_outbound_connection),
        restarted_proxy(running, "an outbound header", edit_envoy=partial(edits.send_proxy_header, prefix="Pass")),
    ]


def dns_faults(running):
    return [
        restarted_agent(running, "another id", uid=1500),
        restarted_agent(running, "only IPv4", addresses="127.0.0.1"),
        restarted_agent(running, "a dead resolver", resolver="127.0.0.1#5399"),
        halted_agent(running),
    ]


@contextmanager
def restarted_agent(running, description, **changes):
    running.start_agent(**changes)
    yield f"a DNS proxy with {description}"
    running.start_agent()


@contextmanager
def halted_agent(running):
    running.agent.send_signal(signal.SIGSTOP)
    try:
        yield "a DNS proxy that hangs"
    finally:
        running.agent.send_signal(signal.SIGCONT)
    running.start_agent()


@contextmanager
def restarted_proxy(running, description, **changes):
    running.start_proxy(**changes)
    yield f"a proxy with {description}"
    running.start_proxy()


@contextmanager
def dead_proxy(running):
    running.stop_proxy()
    yield "a dead proxy"
    running.start_proxy()


@contextmanager
def moved_application(running, description, addresses):
    running.start_servers(addresses)
    yield description
    running.start_servers()
