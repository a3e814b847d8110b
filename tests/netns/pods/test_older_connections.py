"""A pod's rules spare the connections that are older than they are, and only those."""

import socket
import threading
from functools import partial

import pytest

import meshnet
from meshnet.core.compiler.earlier import Release, compile_as
from meshnet.core.kernel.netns import namespace_ref
from meshnet.core.model.plan import Plan
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import Session
from tests.netns.rigging import habits
from tests.netns.rigging.habits import Link, Path, experience, running_proxy
from tests.netns.rigging.pods import GUEST, REMOTE
from tests.netns.rigging.sockets import read_all
from tests.netns.rigging.specs import host, spec

SPECS = {
    "tproxy": "inbound: {mode: tproxy}",
    "redirect": "inbound: {mode: redirect}",
    "outbound tproxy": "inbound: {mode: tproxy}\noutbound: {mode: tproxy}",
    "one user": "inbound: {mode: tproxy}\noutbound: {users: [0]}",
}
every_backend = pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy", "nftables"])
both_families = pytest.mark.parametrize("family", [4, 6])


def apply(pod, text, backend):
    meshnet.apply(spec(text), netns=pod.name, backend=backend)


def apply_as_0_7(pod, text, backend):
    with Session(namespace_ref(pod.name), backend) as session:
        plan = session.compile_with(partial(compile_as, Release.V0_7), spec(text))
        session.apply_plan(replace(plan, traits=None))


def lose_rules(pod, text, backend):
    apply(pod, text, backend)
    with Session(namespace_ref(pod.name), backend) as session:
        session.apply_plan(Plan())


def exclude_everything(pod, _text, backend):
    apply(pod, "inbound: {ports: [1]}\noutbound: {cidrs: [192.0.2.0/24]}", backend)


@pytest.mark.quick_cases(2)
@every_backend
@both_families
@pytest.mark.parametrize("name", SPECS)
@pytest.mark.parametrize("before", [None, apply_as_0_7, lose_rules, exclude_everything])
def test_connections_in_every_state_survive(pod, before, name, family, backend):
    with Path(pod, "in", family, is_bound=True) as inbound, Path(pod, "out", family) as outbound:
        paths = (inbound, outbound)
        idle = [(path.connect(), server_first) for path in paths for server_first in (False, True)]
        half_closed = [path.connect()[::order] for path in paths for order in (1, -1)]
        for finished, other in half_closed:
            finished.shutdown(socket.SHUT_WR)
            read_all(other)
        if before:
            before(pod, SPECS[name], backend)
        unaccepted = [] if before is apply_as_0_7 else [(path, path.dial()) for path in paths]
        apply(pod, SPECS[name], backend)

        for link, server_first in idle:
            assert link.talk(server_first=server_first) == b"pingpong"
        for finished, other in half_closed:
            other.sendall(b"late")
            assert finished.recv(9) == b"late"
        for path, client in unaccepted:
            assert Link(client, path.accept()).talk() == b"pingpong"


@pytest.mark.slow
@pytest.mark.on_guests
@every_backend
@pytest.mark.parametrize("name", ["tproxy", "redirect"])
@pytest.mark.parametrize("direction", ["in", "out"])
def test_no_connection_is_lost_while_the_rules_load(pod, direction, name, backend):
    applying = threading.Thread(target=apply, args=(pod, SPECS[name], backend))
    with running_proxy(pod, "embedded", spec(SPECS[name])), Path(pod, direction, 4) as path:
        links = [path.connect()]
        applying.start()
        while applying.is_alive() and len(links) < 400:
            links.append(path.connect())
            assert links[-2].talk() == b"pingpong"
            applying.join(0.003)
        applying.join()
        assert {link.talk() for link in links} == {b"pingpong"}
        assert not path.connect().is_direct


@pytest.mark.slow
@pytest.mark.on_guests
@every_backend
@both_families
@pytest.mark.parametrize("text", [*SPECS.values(), "outbound: {otherwise: reject}"], ids=[*SPECS, "sealed"])
def test_a_forgotten_connection_is_not_taken_for_an_older_one(pod, text, family, backend):
    with Path(pod, "out", family) as outbound, Path(pod, "in", family, is_bound=True) as inbound:
        older = [outbound.connect(), inbound.connect()]
        apply(pod, text, backend)
        with running_proxy(pod, "embedded", spec(text)):
            assert habits.cookies(inbound) == b"xxxxx"
            assert inbound.routes == {"direct": 1, "proxied": 5}
            assert {link.talk() for link in older} == {b"pingpong"}
            direct_data = habits.count_direct_data(pod)
            link = outbound.connect()
            outbound.forget()
            apply(pod, f"{text}\ndropInvalid: true", backend)
            assert link.talk() == b"pingpong"
            assert direct_data() == 0


def from_guest(pod, family, **options):
    path = Path(pod, "out", family, **options)
    path.client_side = pod.add_guest()
    path.source = GUEST[family]
    return path


@pytest.mark.slow
@every_backend
@both_families
@pytest.mark.parametrize("mode", ["redirect", "tproxy"])
@pytest.mark.parametrize("is_guest", [False, True])
def test_no_data_leaves_after_a_flush_whoever_speaks_first(pod, is_guest, mode, family, backend):
    text = f"inbound: {{mode: none}}\noutbound: {{mode: {mode}}}\ninterfaces: {{guest: [vm0]}}"
    with from_guest(pod, family) if is_guest else Path(pod, "out", family) as path:
        apply(pod, text, backend)
        path.enter_context(running_proxy(pod, "embedded", spec(text)))
        direct_data = habits.count_direct_data(pod)
        assert habits.client_after_a_flush(path) == b"pingpong"
        link = path.connect()
        path.forget()
        for sock in link:
            sock.settimeout(1)
        experience(lambda link: link.talk(server_first=True), link)
        experience(Link.talk, link)
        assert direct_data() == 0


@pytest.mark.slow
@every_backend
@both_families
@pytest.mark.parametrize("is_guest", [False, True])
def test_a_hosts_tproxy_gets_the_clients_with_cookies(pod, is_guest, family, backend):
    senders = "interfaces: [vm0]" if is_guest else "users: [0]"
    rule = f"{{from: {{{senders}}}, to: {{cidrs: ['{REMOTE[family]}']}}, action: tproxy, port: 15001}}"
    rules = host(f"name: lan\nproxy: {{users: [1337]}}\nrules: [{rule}]")
    with from_guest(pod, family) if is_guest else Path(pod, "out", family) as path:
        meshnet.apply(rules, netns=pod.name, backend=backend)
        path.enter_context(running_proxy(pod, "embedded", rules))
        direct_data = habits.count_direct_data(pod)
        assert habits.cookies(path) == b"xxxxx"
        link = path.connect()
        path.forget()
        for sock in (*link, path.listener):  # the kill switch may drop what conntrack has forgotten
            sock.settimeout(1)
        experience(Link.talk, link)
        experience(habits.cookie_after_a_flush, path)
        assert (path.routes["direct"], direct_data()) == (0, 0)
