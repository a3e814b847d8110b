"""Follow unwrap.md with frps on the outside host, and frpc on the router."""

import signal

from tests.netns.guides.guide_reader import Section
from tests.netns.guides.router import LAPTOP, add_container
from tests.netns.rigging.home import ISP, LOOPBACK
from tests.netns.rigging.sockets import TCP, UDP
from tests.waiting import wait_until

PARTNERS = ("frps", "frpc")
PROXY = '[[proxies]]\nname = "{transport}{port}"\ntype = "{transport}"\nremotePort = {port}\n{local}\n{header}\n'


def start_frps(reader):
    reader.save("frps.toml", f'bindAddr = "{ISP[4]}"\nproxyBindAddr = "::"\n', "outside")
    reader.start_server("frps -c frps.toml", 7000, "outside")


def start_frpc(reader, proxies):
    reader.save("frpc.toml", f'serverAddr = "{ISP[4]}"\n' + "".join(proxies))
    frpc = reader.spawn("frpc -c frpc.toml")
    wait_until(lambda: frpc.log.read_text().count("start proxy success") == len(proxies), process=frpc)
    return frpc


def proxy(transport, port, local):
    header = Section("unwrap", "One port").code("transport.proxyProtocolVersion")
    return PROXY.format(transport=transport, port=port, local=local, header=header)


def visit(reader, port, kind=TCP):
    return {family: reader.ask(reader.hosts["laptop"], address, port, kind) for family, address in ISP.items()}


def test_one_port_with_a_health_check_and_a_restart(reader, docker):
    section = Section("unwrap", "One port", reader)
    reader.serve(add_container(reader, docker, "mail"), LOOPBACK, 25)
    section.follow("Start unwrap")
    start_frps(reader)
    for health_check in ("", 'healthCheck = {type = "tcp", intervalSeconds = 1}\n'):
        frpc = start_frpc(reader, [proxy("tcp", 25, section.code("localPort")) + health_check])
        assert visit(reader, 25) == LAPTOP
        section.follow("Check the result")
        reader.stop(frpc, signal.SIGTERM)
        wait_until(lambda: not reader.output("ss -Hltn sport = 25", "outside"))
    reader.interrupt(signal.SIGINT)


def test_an_http_health_check_follows_the_server(reader):
    def is_public():
        return bool(reader.output("ss -Hltn sport = 8000", "outside"))

    web_server = "python3 -m http.server --bind 127.0.0.1 8080"
    headers = '[{name = "X-Token", value = "1"}, {name = "Host", value = "example.org"}]'
    check = f'healthCheck = {{type = "http", path = "/", intervalSeconds = 1, httpHeaders = {headers}}}\n'
    server = reader.start_server(web_server, 8080)
    reader.leave_running("meshnet unwrap --listen 127.0.0.1:2525 --to 127.0.0.1:8080 --trust 127.0.0.1", ["ready"], "")
    start_frps(reader)
    start_frpc(reader, [proxy("tcp", 8000, "localPort = 2525") + check])
    reader.output("meshnet status --strict")
    reader.stop(server, signal.SIGTERM)
    wait_until(lambda: not is_public())
    server = reader.start_server(web_server, 8080)
    wait_until(is_public)
    reader.output(f"curl -sSf http://{ISP[4]}:8000/", "laptop")
    assert LAPTOP[4] in server.log.read_text()
    reader.interrupt(signal.SIGINT)


def test_a_range_of_tcp_and_udp_ports(reader):
    section = Section("unwrap", "A range of ports, across reboots", reader)
    ports = (27015, 27030)
    section.run("sudo mkdir")
    section.follow("Create the folder")
    section.follow("Try it")
    start_frps(reader)
    start_frpc(reader, [proxy(kind, port, f"localPort = {port + 10000}") for port in ports for kind in ("tcp", "udp")])
    for port in ports:
        reader.serve(reader.router, LOOPBACK, port)
        for kind in (TCP, UDP):
            assert reader.ask(reader.hosts["laptop"], ISP[4], port, kind) == LAPTOP[4]
    reader.output("meshnet status --strict")
    reader.interrupt(signal.SIGINT)
