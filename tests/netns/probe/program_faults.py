"""Random faults of a running pod's programs. Each is a context manager like those in ``pod_faults``."""

from contextlib import contextmanager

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
    return rng.choice(faults)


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
