"""The proxy's port for probes and metrics, judged by Prometheus' own parser."""

import os
import signal
import socket
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from meshnet.lab.testbed.process import start, start_application
from tests.netns.rigging.proxied import CLIENT, POD, rules
from tests.netns.rigging.proxied import pod as pod
from tests.netns.rigging.sidecars import sidecar_command, wait_for_stats, workers_of
from tests.netns.rigging.sites import ANY, HOST
from tests.netns.rigging.sites import CLIENT as SITE_CLIENT
from tests.netns.rigging.sites import site as site
from tests.netns.rigging.sockets import read_all
from tests.waiting import wait_until

pytestmark = pytest.mark.slow
BEHIND_A_BALANCER = f"inbound: {{clientAddress: proxy-protocol, trustedPeers: [{CLIENT[4]}]}}"
REQUEST = b"GET /peer HTTP/1.1\r\nConnection: close\r\n\r\n"


def total(page, name, **labels):
    samples = [sample for family in text_string_to_metric_families(page) for sample in family.samples]
    values = [
        one.value for one in samples if one.name == f"meshnet_proxy_{name}" and labels.items() <= one.labels.items()
    ]
    assert values, f"no {name} in {page}"
    return sum(values)


def exchange(pod, data):
    with pod.client.socket(4) as sock:
        try:
            sock.connect((POD[4], 80))
            sock.sendall(data)
            return read_all(sock)
        except ConnectionError:
            return b""


def test_a_full_proxy_answers_and_counts_and_a_stopped_one_does_not(pod):
    pod.load(4, rules(4, "tproxy"))  # they intercept port 15021 too
    command = sidecar_command(BEHIND_A_BALANCER, "--ready-port=15021", "--max-connections=1")
    with start_application(pod.pod), start("sidecar", command, pod.pod) as sidecar:
        response = exchange(pod, b"PROXY UNKNOWN\r\n" + REQUEST)
        wait_for_stats(sidecar)
        assert response and not exchange(pod, b"no header\r\n\r\n")
        wait_for_stats(sidecar)
        with pod.client.socket(4) as held, pod.client.socket(4) as scraper:
            held.connect((POD[4], 80))
            held.sendall(f"PROXY TCP4 {CLIENT[4]} {POD[4]} 5 80\r\n".encode() + REQUEST)
            second_response = read_all(held)
            assert not exchange(pod, b"")
            scraper.connect((POD[4], 15021))
            scraper.sendall(b"GET /met")
            assert pod.get(4, port=15021, path="/healthz") == "ready\n"
            scraper.sendall(b"rics HTTP/1.1\r\n\r\n")
            page = read_all(scraper).decode().partition("\r\n\r\n")[2]
        assert (total(page, "connections_total"), total(page, "open_connections", direction="inbound")) == (4, 1)
        assert total(page, "bytes_total", sender="client") == 2 * len(REQUEST)
        assert total(page, "bytes_total", sender="server") == len(response + second_response)
        assert [total(page, "refused_connections_total", reason=reason) for reason in ("header", "limit")] == [1, 1]
        assert total(page, "connections_without_client_address_total") == 1

        (worker,) = workers_of(sidecar)
        os.kill(worker, signal.SIGSTOP)
        try:
            wait_until(lambda: "(stopped)" in Path(f"/proc/{worker}/status").read_text())
            with pod.client.socket(4) as probe, pytest.raises(TimeoutError):
                probe.connect((POD[4], 15021))
                probe.sendall(REQUEST)
                probe.settimeout(0.2)
                probe.recv(1)
        finally:
            os.kill(worker, signal.SIGCONT)


def test_slow_clients_do_not_keep_a_probe_out(pod):
    with start("sidecar", sidecar_command("", "--ready-port=15021"), pod.pod):
        clients = [pod.client.socket(4) for _ in range(100)]
        try:
            for client in clients:
                client.connect((POD[4], 15021))
                client.sendall(b"G")
            assert pod.get(4, port=15021) == "ready\n"
            assert clients[0].recv(1) == b""
        finally:
            for client in clients:
                client.close()


def test_udp_flows_are_counted(site):
    fields = "inbound: {udpPort: 15006}"
    site.apply(fields)
    with start("sidecar", sidecar_command(fields, "--ready-port=15021"), site.host):
        client, server = site.socket(site.client, SITE_CLIENT[4]), site.socket(site.host, ANY[4], 443)
        client.sendto(b"ping", (HOST[4], 443))
        server.sendto(b"answer", server.recvfrom(9)[1])
        client.recv(9)
        with site.client.entered(), socket.create_connection((HOST[4], 15021), 30) as scraper:
            scraper.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
            page = read_all(scraper).decode().partition("\r\n\r\n")[2]
    assert total(page, "open_connections", transport="udp") == 1
    assert [total(page, "bytes_total", transport="udp", sender=sender) for sender in ("client", "server")] == [4, 6]
