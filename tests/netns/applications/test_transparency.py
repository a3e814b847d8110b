"""Law 2 with real programs: a proxy changes neither a client's result nor the address that its server sees."""

import json
import re
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.netns.applications.sites import bracketed
from tests.netns.rigging.commands import as_user
from tests.netns.rigging.pods import CLIENT, POD, REMOTE
from tests.running import output_of
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("envoy", "nginx", "haproxy", "curl"),
    pytest.mark.parametrize("family", [4, 6]),
]

WEB = (sys.executable, str(Path(__file__).with_name("web.py")))
WEB_PORTS = (8080, 8081, 8082, 8083)
HTTP1_ROWS = ("HTTP/1.0", "HTTP/1.1", "headers", "nginx in front", "upload", "events", "upgrade", "WebSocket")
HTTP2_ROWS = ("HTTP/2", "HTTP/2 upload", "gRPC")
NOBODY = as_user(65534)


def ask_web(site, rows):
    with ExitStack() as stack:
        front = f"server {{ listen 127.0.0.1:8090; location / {{ proxy_pass http://{bracketed(site.host)}:8080; }} }}"
        site.start_nginx(front, 8090, namespace=site.pod.client, stack=stack)
        return json.loads(site.ask(*WEB, site.host, *rows))


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.law(2)
@pytest.mark.parametrize(
    ("proxy", "way"),
    [
        ("envoy --http", "connection"),
        ("envoy --http", "x-forwarded-for"),
        ("envoy --http2", "connection"),
        ("embedded", "x-forwarded-for"),
        long("envoy --http2", "x-forwarded-for"),
        long("envoy --http2", "proxy-protocol"),
        long("envoy --http", "proxy-protocol"),
        long("envoy --http, adding the header", "connection"),
        long("envoy", "connection"),
        long("envoy", "proxy-protocol"),
        long("embedded", "connection"),
        long("embedded", "proxy-protocol"),
    ],
)
def test_http(site, proxy, way, family):
    proxy, _, adds_header = proxy.partition(", ")
    client = CLIENT[family]
    site.start([*WEB, "serve", POD[family]], *WEB_PORTS[:3])
    uploads = f"location /put {{ root {site.folder}; dav_methods PUT; create_full_put_path on; }}"
    pages = f"add_header X-Peer $remote_addr; location = / {{ return 200 hello; }} {uploads}"
    site.start_nginx(f"server {{ listen {bracketed(site.host)}:8083 http2; {pages} }}", 8083)
    expected = ask_web(site, (*HTTP1_ROWS, *HTTP2_ROWS))
    assert {address for _, address in expected.values()} == {client}, expected
    if (proxy, way) == ("embedded", "x-forwarded-for"):  # it reads the header only in HTTP/1
        expected |= {row: [expected[row][0], REMOTE[family]] for row in HTTP2_ROWS}
    if proxy == "envoy --http":  # Envoy also serves HTTP/2 for an HTTP/1 server, and repeats no request
        expected |= {"translated": ["/200", client], "crash": ["1200", client]}
    if proxy == "envoy --http2":  # the HTTP/1 server gets the client's HTTP/2, once
        expected |= {"crash": ["1200", client]}
    flags = ["--address-header=x-forwarded-for"] if adds_header else []
    site.intercept(proxy, way, WEB_PORTS, *flags)
    assert ask_web(site, expected) == expected


# Each of these starts a server, and returns a client that gives its result and the address that the server saw.


def tls(site):
    options = ("-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=shop", "-keyout", "key", "-out", "cert")
    site.ask("openssl", "req", *options, cwd=site.folder)
    keys = "ssl_certificate cert; ssl_certificate_key key;"
    listen = f"listen {bracketed(site.host)}:8443 ssl http2;"
    site.start_nginx(f"server {{ {listen} {keys} return 200 '$server_protocol $remote_addr'; }}", 8443)
    curl = ("curl", "--noproxy", "*", "-sm", "30", "--cacert", str(site.folder / "cert"))
    return lambda: site.ask(*curl, "--connect-to", f"::{bracketed(site.host)}:", "https://shop:8443/").split()


def postgresql(site):
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    site.ask(*NOBODY, programs / "initdb", "--no-sync", "-U", "test", "-D", "data", cwd=site.folder)
    site.write("data/pg_hba.conf", "host all all all trust\n")
    log = site.start([*NOBODY, programs / "postgres", "-D", "data", "-h", site.host, "-k", ""], 5432)
    site.callback(site.ask, *NOBODY, programs / "pg_ctl", "stop", "-D", "data", cwd=site.folder)
    wait_until(lambda: "ready to accept" in log.read_text())
    query = "select md5(repeat('x', 100000)), host(inet_client_addr())"
    return lambda: site.ask(programs / "psql", "-h", site.host, "-U", "test", "-Atc", query, "postgres").split("|")


def mariadb(site):
    options = ("--no-defaults", f"--datadir={site.folder}/data", "--skip-name-resolve")
    site.ask(*NOBODY, "mariadb-install-db", *options, cwd=site.folder)
    users = site.write("users.sql", "create user test;\n")
    site.start([*NOBODY, "mariadbd", *options, f"--init-file={users}", f"--socket={site.folder}/socket"], 3306)
    query = "select md5(repeat('x', 100000)), regexp_replace(host, ':[0-9]+$', '') "
    query += "from information_schema.processlist where id = connection_id()"
    return lambda: site.ask("mariadb", "--no-defaults", "-utest", "-h", site.host, "-Nse", query).split()


def redis_replication(site):
    redis = ("redis-server", "--save", "", "--protected-mode", "no", "--repl-diskless-sync-delay", "0")
    site.start(redis, 6379)
    site.ask("redis-cli", "-h", site.host, "set", "key", "value")

    def replicate():
        with ExitStack() as stack:
            replica = [*redis, "--port", "6380", "--dbfilename", site.host, "--replicaof", site.host, "6379"]
            (site.folder / site.host).unlink(missing_ok=True)
            site.start(replica, 6380, namespace=site.pod.client, stack=stack)
            value = wait_until(lambda: re.fullmatch("value", site.ask("redis-cli", "-p", "6380", "get", "key")))
            replicas = output_of(["redis-cli", "info", "replication"], namespace=site.pod.pod)
            return [value[0], re.findall("ip=([^,]+)", replicas)[-1]]

    return replicate


def ssh(site):
    site.ask("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "key", cwd=site.folder)
    key = site.folder / "key"
    sshd = f"{shutil.which('sshd')} -De -f /dev/null -h {key} -o AuthorizedKeysFile={key}.pub -o StrictModes=no"
    script = f"mount -t tmpfs none /run && mkdir /run/sshd && exec {sshd} -o UsePAM=yes"
    site.start(["unshare", "-m", "sh", "-c", script], 22)
    client = ("ssh", "-F", "/dev/null", "-i", str(key), "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null")
    return lambda: site.ask(*client, site.host, "wc -c; echo $SSH_CLIENT", input="x" * 1_000_000).split()[:2]


@pytest.mark.long
@pytest.mark.parametrize("way", ["connection", "proxy-protocol"])
@pytest.mark.parametrize("proxy", ["embedded", "envoy"])
@pytest.mark.parametrize(
    ("start", "port"),
    [
        pytest.param(tls, 8443, marks=pytest.mark.needs("openssl")),
        pytest.param(postgresql, 5432, marks=pytest.mark.needs("psql")),
        pytest.param(mariadb, 3306, marks=pytest.mark.needs("mariadbd", "mariadb", "mariadb-install-db")),
        pytest.param(redis_replication, 6379, marks=pytest.mark.needs("redis-server")),
        pytest.param(ssh, 22, marks=pytest.mark.needs("sshd", "ssh")),
    ],
)
def test_other_protocols(site, start, port, proxy, way, family):
    ask = start(site)
    result, address = ask()
    assert result and address == CLIENT[family]
    site.intercept(proxy, way, [port])
    assert ask() == [result, address]
