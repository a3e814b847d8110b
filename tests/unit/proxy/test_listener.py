from __future__ import annotations

import socket

import pytest

from meshnet.core.model.ports import PortRange
from meshnet.proxy import __main__ as program
from meshnet.proxy import listener
from meshnet.proxy.listener import close_all, create_listener, open_listeners
from meshnet.proxy.runtime.limits import Resources
from meshnet.proxy.settings import Settings


class FakeListeners:
    """A fake ``create_listener`` that records its calls, and fails for the (family, port) in ``in_use``."""

    def __init__(self, in_use=None):
        self.in_use, self.calls, self.closed, self.hosts = in_use, [], 0, []

    def __call__(self, family, port, host, *, transparent, mss):
        if (family, port) == self.in_use:
            raise OSError(98, "Address already in use")
        self.hosts.append(host)
        self.calls.append((family, port, transparent, mss))
        return self

    def close(self):
        self.closed += 1


@pytest.fixture
def fake_listeners(monkeypatch):
    def install(in_use=None):
        fake = FakeListeners(in_use)
        monkeypatch.setattr(listener, "create_listener", fake)
        return fake

    return install


def settings(**overrides):
    return Settings(
        **{"families": (4, 6), "inbound_ports": PortRange(15006, 15007), "outbound_port": 15001} | overrides
    )


def test_one_listener_per_family_port_and_direction(fake_listeners):
    fake = fake_listeners()
    listeners = open_listeners(settings())
    assert [(item.direction, item.port) for item in listeners] == [
        ("inbound", 15006),
        ("inbound", 15007),
        ("outbound", 15001),
    ] * 2
    assert [family for family, *_ in fake.calls] == [4, 4, 4, 6, 6, 6]


@pytest.mark.parametrize(("guests", "outbound"), [(False, ["127.0.0.1", "::1"]), (True, ["", ""])])
def test_outbound_listener_binds_loopback_unless_there_are_guests(fake_listeners, guests, outbound):
    fake = fake_listeners()
    open_listeners(settings(inbound_ports=PortRange(15006, 15006), guests=guests))
    assert fake.hosts == ["", outbound[0], "", outbound[1]]


def test_each_direction_announces_its_own_segment_size(fake_listeners):
    fake = fake_listeners()
    open_listeners(settings(families=(4,), segment_sizes=(1000, 1100)))
    assert [mss for *_, mss in fake.calls] == [1000, 1000, 1100]


@pytest.mark.parametrize("in_use", [(4, 15007), (6, 15001)])
def test_failure_closes_the_other_listeners(fake_listeners, in_use):
    fake = fake_listeners(in_use)
    with pytest.raises(OSError, match=f"cannot listen on IPv{in_use[0]} port {in_use[1]}: Address already in use"):
        open_listeners(settings())
    assert fake.closed == len(fake.calls) > 0


@pytest.mark.parametrize(("family", "socket_family"), [(4, socket.AF_INET), (6, socket.AF_INET6)])
def test_listener_is_non_blocking_and_single_family(family, socket_family):
    with create_listener(family, 0, mss=1000) as sock:
        assert sock.family == socket_family and not sock.getblocking()
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) == 1
        if family == 6:
            assert sock.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY) == 1


def test_port_in_use_raises():
    with create_listener(4, 0, "127.0.0.1") as first, pytest.raises(OSError):
        create_listener(4, first.getsockname()[1], "127.0.0.1")


def test_close_all(fake_listeners):
    fake = fake_listeners()
    close_all(open_listeners(settings(families=(4,))))
    assert fake.closed == 3


def test_port_in_use_is_reported_without_errno(fake_listeners, monkeypatch, capfd):
    fake_listeners((4, 15007))
    monkeypatch.setattr(program, "claim_resources", lambda: Resources(1024, 1 << 30))
    monkeypatch.setattr(program, "check_capabilities", lambda _: None)
    monkeypatch.setattr("meshnet.proxy.runtime.sidecar.become_sidecar", lambda _: None)
    assert program.main([settings().to_json()]) == program.EXIT_FAILED
    assert capfd.readouterr().err.startswith("sidecar: cannot listen on IPv4 port 15007")
