"""Follow the README, the tutorial and the guides to run, doctor, the sidecar, Envoy, explain and the lab.

A numbered step or a code block fails its page's test unless the test takes it, ``NOT_RUN`` lists it, or
tests/unit/docs/test_examples.py runs it. A command must exit with 0, unless its comment names another code, and print
the lines that the page shows. ``…`` stands for lines that the page leaves out.
"""

import contextlib
import json
import re
import shlex
import signal
import ssl
import textwrap

import pytest

from meshnet.lab.testbed.installed import envoy_binary
from tests.netns.guides.guide_reader import FENCE, Section, commands, has_lines, sections
from tests.netns.guides.router import LAPTOP, Router
from tests.netns.rigging.commands import MESHNET_INIT, ROOT
from tests.netns.rigging.home import SERVER, WAN
from tests.netns.rigging.pages import block
from tests.netns.rigging.sandboxed import PYTHON, public_install
from tests.netns.rigging.sidecars import workers_of
from tests.running import TIMEOUT_SECONDS
from tests.unit.docs import pages
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.needs("curl", "microsocks", "nsenter")]

README = "../../README"
NOT_RUN = {
    README: {
        "-j TPROXY": "tests/unit/docs/test_explanations.py compares these rules with the compiled ones",
        "make demo": "it installs packages; make test-fresh runs it, and this test runs the demo itself",
        "make lab": "it installs packages; make test-fresh runs it",
        "python3 -m venv": "pip needs the internet; make test-fresh runs it",
        "make wheel": "pip needs the internet; make test-fresh runs it",
    },
    "run": {
        "Install mitmproxy": "pipx needs the internet; the test uses Debian's package",
    },
    "doctor": {
        "Add the rule to your firewall's own configuration": "it has no command, and depends on the firewall",
    },
    "explain": dict.fromkeys(
        ("Read the first line", "starts with `source:`"),
        "it has no command; the steps around it need no root",
    ),
    "lab": {
        "make setup-lab": "apt needs the internet; make setup installs the same servers",
    },
    "envoy": dict.fromkeys(
        ("meshnet envoy FILE --envoyfilter", "Apply the EnvoyFilter in", "Add the commented-out patch"),
        "it needs istiod",
    ),
    "meshnet-init": {
        "global.proxy_init.image": "it needs Kubernetes; make test-cluster has Istio",
        **dict.fromkeys(
            ("Build and push", "send a request from another pod"),
            "it needs Istio's injector",
        ),
        "name: istio-init": "it needs Istio's injector",
        "kind: Sidecar": "it needs istiod",
        "kubectl meshnet doctor -A": "it needs Kubernetes; make test-cluster has Istio",
    },
}
ROOTLESS_COMMANDS = {line for _, line in pages.commands() + pages.init_commands()}
VARYING = re.compile(
    r"""\d+(\.\d)?\ k?B\b  # sizes
    | (?<=:)[3-6]\d{4}\b  # a client's port
    | \d+(?=\ (connections,|per\ client|open\ files|MiB))  # the sidecar's limits
    | \d+(?=\ classes)  # doctor's coverage
    | (?<=of\ 12)\ +\d+\.\d  # a scenario's seconds
    | \[\d[^]]*\d\d:\d\d:\d\d[^]]*\]  # the time in a server's log
    """,
    re.VERBOSE,
)
ENVOY_VARYING = re.compile(r"^\[\S+|(?<= 0 )\d+ \d+ \d+|(?<=curl/)[\d.]+|[\da-f-]{36}", re.MULTILINE)
HAPROXY = """listen balancer
    mode {mode}
    timeout connect 30s
    timeout client 30s
    timeout server 30s
    bind :80
    server pod 10.99.0.2:80 source 10.0.0.7{setting}
"""
ROUTER_SPEC = """
apiVersion: meshnet/v1
kind: Host
name: lan
proxy: {users: [1337]}
rules:
- {from: {interfaces: [lan0]}, action: redirect, port: 12345}
"""
FIREWALL = """
table inet fw {
    chain input {
        type filter hook input priority 0; policy drop;
        ct state established,related accept
        iif lo accept
        meta l4proto ipv6-icmp accept
    }
}
"""


def shows(output, lines):
    """Return whether the output has these lines, apart from the values that differ from run to run."""
    return has_lines(VARYING.sub("N", output), [VARYING.sub("N", line) for line in lines if line.strip() != "…"])


def wait_until_shown(lines, read_output):
    wait_until(
        lambda: shows(read_output(), lines), explain=lambda: "\n".join(["expected:", *lines, "got:", read_output()])
    )


def blocks(passage):
    return [(fence[2], textwrap.dedent(fence[3]).replace("\\\n", "")) for fence in FENCE.finditer(passage)]


def typed_commands(passage):
    """Return each command of a passage, with its documented output."""
    steps = []
    for language, text in blocks(passage):
        if language == "sh":
            steps += [(line, []) for line in text.splitlines()]
        else:
            steps += [(command, lines) for _, command, lines in commands(text)]
    return steps


def is_run_without_root(guide, passage):
    """Return whether tests/unit/docs/test_examples.py runs all of a passage's commands."""
    languages = {language for language, _ in blocks(passage)}
    if languages == {"console"}:
        return guide in ("doctor", "explain")
    return languages == {"sh"} and all(command in ROOTLESS_COMMANDS for command, _ in typed_commands(passage))


class Page:
    """A page's steps and blocks, each named by some of its words. ``remaining`` has those that no test has taken."""

    def __init__(self, guide, reader):
        self.reader = reader
        parts = [Section(guide, heading) for heading in sections(guide)]
        self.passages = [passage for part in parts for passage in part.passages]
        self.spans = [span for part in parts for span in part.spans]
        steps = [text for part in parts for text in part.remaining if text in part.passages]
        self.remaining = [step for step in steps if not is_run_without_root(guide, step)]
        for words in NOT_RUN.get(guide, ()):
            self.take(words)

    def take(self, words):
        """Return the first remaining step or block that has these words, or else one that was taken before."""
        matches = [passage for passage in (*self.remaining, *self.passages) if words in " ".join(passage.split())]
        assert matches, f"the page doesn't say {words!r}"
        if matches[0] in self.remaining:
            self.remaining.remove(matches[0])
        return matches[0]

    def code(self, start):
        """Return the first inline code that starts like this."""
        matches = [span for span in self.spans if span.startswith(start)]
        assert matches, f"the page has no `{start}`"
        return matches[0]

    def text(self, words):
        """Return the last block of a passage."""
        return blocks(self.take(words))[-1][1]

    def type(self, command, lines):
        if command.endswith(" &"):
            self.reader.running["job"] = self.reader.spawn(command.removesuffix(" &"))
            return ""
        output = self.reader.output(command)
        assert shows(output, lines), "\n".join([command, "expected:", *lines, "got:", output])
        return output

    def run(self, words):
        """Run the commands of a passage, and return the last one's output."""
        return [self.type(*step) for step in typed_commands(self.take(words))][-1]

    def start(self, words, ready=()):
        """Start a passage's command, and return its process once it has printed its documented lines."""
        ((command, lines),) = typed_commands(self.take(words))
        assert lines or ready
        process = self.reader.spawn(command)
        wait_until_shown([*lines, *ready], process.log.read_text)
        return process


@pytest.fixture
def reader(tmp_path):
    """A router whose working directory has the checkout's examples."""
    with contextlib.ExitStack() as stack:
        router = Router(stack, tmp_path)
        router.output(f"ln -s {ROOT}/docs {ROOT}/tests .")
        yield router


@contextlib.contextmanager
def following(guide, reader):
    page = Page(guide, reader)
    yield page
    assert page.remaining == [], "run these steps, or list them in NOT_RUN"


def press_ctrl_c(reader, process):
    assert reader.stop(process, signal.SIGINT) == 0, process.log.read_text()


def has_rules(reader, prefix=""):
    return "meshnet" in reader.output(f"{prefix} nft list ruleset").lower()


def serve_https(reader):
    """Serve example.com and example.org, with a certificate that the reader's machine trusts."""
    pem = reader.folder / "server.pem"
    names = "-subj /CN=example.com -addext subjectAltName=DNS:example.com,DNS:example.org"
    reader.output(
        f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes {names} -keyout {pem} -out {pem}"
    )
    reader.output(f"openssl x509 -in {pem} > /etc/ssl/certs/ca-certificates.crt")
    reader.output(f"echo {SERVER[4]} example.com example.org >> /etc/hosts")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pem)
    reader.serve(reader.hosts["outside"], SERVER, 443, tls)


@pytest.mark.needs("mitmdump", "openssl", "user namespaces")
def test_run(reader):
    serve_https(reader)
    with following("run", reader) as page, public_install() as package:
        as_root = page.code("sudo meshnet run --user").replace("COMMAND", "id -un")
        assert reader.output(f"USER=alice && {as_root}") == "alice\n"

        alice = f"sudo -u alice env PATH=/usr/bin:/usr/sbin PYTHONPATH={package}"
        reader.save("/run/bin/meshnet", f'#!/bin/sh\nexec {alice} {PYTHON} -m meshnet "$@"\n')
        reader.output("chown alice .")
        reader.environment["HOME"] = "/run/home"

        page.run("--summary -- curl")
        for step in typed_commands(page.take("Run the command once with")):
            page.type(*step)
        assert page.run("Delete the lines of `policy`") == ""
        ((command, lines),) = typed_commands(page.take("Check that another host is refused"))
        refusal = reader.shell(command)
        assert refusal.returncode and shows(refusal.stdout, lines), refusal.stdout

        socks = reader.start_server("microsocks -i 127.0.0.1", 1080)
        ((command, _),) = typed_commands(page.take("Pass the proxy"))
        assert reader.output(command) == WAN[4]
        reader.stop(socks, signal.SIGTERM)
        failure = reader.shell(command)
        assert failure.returncode and failure.stdout == page.text("stop that proxy")

        output = page.run("Pass its command to `--with`")
        assert "GET https://example.com/" in output and WAN[4] in output
    assert not has_rules(reader)


def suggested_fix(output):
    return re.search(r"fix: .*?: (nft .*)", output)[1]


def is_tracing(reader, prefix=""):
    return "meshnet_trace" in reader.output(f"{prefix} nft list tables")


def watch_attempt(reader, command, port=80):
    """Connect from the laptop while doctor watches. Return doctor's exit code and output."""
    doctor = reader.spawn(command)
    wait_until(lambda: "repeat the failing connection now" in doctor.log.read_text())
    client = reader.spawn(f"curl -s http://{SERVER[4]}:{port}/", "laptop")
    code = doctor.wait(TIMEOUT_SECONDS)
    reader.stop(client, signal.SIGTERM)
    return code, doctor.log.read_text()


@pytest.mark.needs("envoy")
def test_doctor(reader):
    def break_firewall():
        reader.output("nft -f -", text=f"table inet fw\ndelete table inet fw\n{FIREWALL}")

    reader.output("sysctl net.ipv6.conf.all.disable_ipv6=1")
    reader.save("lan.yaml", ROUTER_SPEC)
    reader.output("meshnet apply lan.yaml")
    proxy = reader.start_server("meshnet sidecar lan.yaml", 12345)
    with following("doctor", reader) as page:
        break_firewall()
        reader.output(suggested_fix(page.run("meshnet doctor # exits")))
        assert page.code("no problem found") in reader.output("meshnet doctor")
        assert reader.ask(reader.hosts["laptop"], SERVER[4], 80) == WAN[4]

        break_firewall()
        reader.output(suggested_fix(page.run("fails (predicted)")))
        ((command, _),) = typed_commands(page.take("fails (predicted)"))
        assert reader.output(command.partition("#")[0]).startswith(page.code("allowed (predicted)"))

        break_firewall()
        ((command, lines),) = typed_commands(page.take("Name the client and the server"))
        code, output = watch_attempt(reader, command)
        assert command.endswith(f"# exits with {code}") and shows(output, lines), output
        page.take("Start at the step marked `FAIL`")
        page.take("run the command after `fix:`")
        reader.output(suggested_fix(output.partition("FAIL")[2]))
        page.take("After the fix, watch again")
        code, output = watch_attempt(reader, command)
        assert code == 0 and page.code("works (observed)") in output, output

        page.run("--try")
        assert not is_tracing(reader)

        press_ctrl_c(reader, proxy)
        reader.output("meshnet remove && nft delete table inet fw")
        with allowing_only_example_com(reader):
            assert "[name-rejected]" in reader.output("meshnet doctor --from alice --to example.org:443 || test $? = 1")

        create_pod(Page("tutorial", reader))
        start_envoy(Page("envoy", reader), "--admin 127.0.0.1:15999")
        command = f"meshnet doctor {page.code('--netns NAME').replace('NAME', 'pod')}"
        lines = page.text("not seen: cannot read").splitlines()
        page.type(command, lines)
        page.type(f"{command} {page.code('--strict')}  # exits with 1", lines)


@contextlib.contextmanager
def allowing_only_example_com(reader):
    process = reader.spawn("meshnet up --from-user alice --allow example.com")
    wait_until_shown(["ready"], process.log.read_text)
    yield
    press_ctrl_c(reader, process)


def start_web_server(page):
    """Create the tutorial's namespaces, and return the web server."""
    page.reader.output('echo "127.0.0.1 $(uname -n)" >> /etc/hosts')  # the web server looks up its host's name
    page.run("Create the namespaces")
    wait_until(lambda: page.reader.output("ip netns exec pod ss -Hltn sport = 80"))
    return page.reader.running["job"]


def apply_default_spec(page):
    page.reader.save(page.code("pod.yaml"), page.text("Save the default spec"))
    page.run("Apply it.")


def create_pod(page):
    """Set up the tutorial's pod without its proxy, and return the web server."""
    server = start_web_server(page)
    apply_default_spec(page)
    return server


def clients(server):
    """Return the client of each request in the log of Python's web server."""
    return re.findall(r'(?m)^(\S+) - - .* "GET ', server.log.read_text())


def test_tutorial(reader):
    with following("tutorial", reader) as page:
        server = start_web_server(page)
        reader.save(page.code("usual.yaml"), page.text("Save this one"))
        assert "no proxy listens" in page.run("Load its rules")
        proxy = page.start("In the second shell, start")
        page.run("send a request from the client")
        press_ctrl_c(reader, proxy)

        apply_default_spec(page)
        page.run("Preview the rules")
        proxy = page.start("Start the proxy")
        page.run("Repeat the request")
        page.run("Send test packets")
        assert clients(server) == [page.code("127.0.0.6"), page.code("10.99.0.1")]

        page.run("Delete the policy rule")
        page.run("Repair the pod")
        page.run("Test packets prove only the rules")
        page.run("send a request from the client")

        press_ctrl_c(reader, proxy)
        reader.stop(server, signal.SIGTERM)
        remove, delete = typed_commands(page.take("meshnet remove"))
        page.type(*remove)
        assert not has_rules(reader, "ip netns exec pod")
        page.type(*delete)
        assert reader.output("ip netns") == ""


def test_udp_spec_works_in_the_tutorials_pod(reader):
    tutorial = Page("tutorial", reader)
    start_web_server(tutorial)
    reader.save("pod.yaml", block("udp", "yaml"))
    assert "UDP from other hosts to port 443" in tutorial.run("Apply it.")
    tutorial.start("Start the proxy")
    tutorial.run("Send test packets")


def test_sidecar(reader):
    tutorial = Page("tutorial", reader)
    create_pod(tutorial)
    with following("sidecar", reader) as page:
        ((command, _),) = typed_commands(page.take("MESHNET_SPEC="))
        log_option = page.code("--log FILE").replace("FILE", "connections.json")
        proxy = reader.spawn(f"ip netns exec pod env {command} {log_option}")
        wait_until_shown(["ready"], proxy.log.read_text)
        tutorial.run("send a request from the client")
        entry = json.loads(wait_until(lambda: reader.output("cat connections.json")))
        example = json.loads(page.text('"refusal_reason": null'))
        measured = {key: entry[key] for key in ("time", "client", "sent", "received", "seconds")}
        assert list(entry.items()) == list((example | measured).items())
        assert shows(entry["client"], [example["client"]])
        metrics = reader.output(f"ip netns exec client curl -s http://10.99.0.2:15021{page.code('/metrics')}")
        assert 'meshnet_proxy_connections_total{transport="tcp",direction="inbound"} 1' in metrics
        assert reader.stop(proxy, signal.SIGTERM) == 0

        reader.save("pod.yaml", page.text("connectTo: loopback}"))
        local_server = reader.spawn("ip netns exec pod python3 -m http.server --bind 127.0.0.1 8080")
        wait_until(lambda: reader.output("ip netns exec pod ss -Hltn sport = 8080"))
        reader.output(typed_commands(tutorial.take("Apply it."))[0][0])
        proxy = tutorial.start("Start the proxy")
        reader.output("ip netns exec client curl -sSf http://10.99.0.2:8080/")
        assert clients(local_server) == ["10.99.0.1"]

        press_ctrl_c(reader, proxy)
        reader.output("ip link set lan0 down && ip link set lan0 name br-lan up")
        reader.output("meshnet apply docs/examples/router.yaml")
        proxy = page.start("docs/examples/router.yaml", ["ready"])
        assert reader.ask(reader.hosts["laptop"], SERVER[4], 80) == WAN[4]
        press_ctrl_c(reader, proxy)


@pytest.mark.needs("envoy")
def test_readme(reader):
    with following(README, reader) as page:
        table = page.take("The client's addresses are") + page.take("rules in the pod")
        page.type("meshnet demo", blocks(table)[0][1].replace("\n\n", "\n").splitlines())

        assert page.text("kind: Interception") in (ROOT / page.code("docs/examples/minimal.yaml")).read_text()
        assert page.text("rule del") == Page("tutorial", reader).text("Delete the policy rule")
        page.run("ip netns add scratch")
        assert reader.output("ip netns") == ""


@pytest.mark.needs("envoy")
def test_lab(reader):
    with following("lab", reader) as page:
        assert {"source-hidden", "source-kept"} <= set(reader.output(page.code("meshnet lab list")).split())
        ((command, lines),) = typed_commands(page.take("Choose a scenario"))
        lab = reader.spawn(command)  # on a busy machine, this outlasts the timeout of the reader's shell
        assert lab.wait() == 0 and shows(lab.log.read_text(), lines), lab.log.read_text()
        try:
            page.run("Start a lab with your spec")
            page.run("Send a request")
        finally:
            page.run("Remove the lab")
        assert reader.output("ip netns") == ""


def test_pod_spec(reader):
    with following("pod-spec", reader) as page:
        spec = page.text("name: web sidecar")
        scenario = page.text("Write down what should happen")
        reader.save("pod.yaml", spec.replace("outbound:\n  excludePorts: [5432]\n", ""))
        reader.save("web-test.yaml", f"{scenario}backends: [nftables]\nfamilies: [ipv4]\n")
        assert page.text("is not as expected") in reader.output("meshnet lab run web-test.yaml  # exits with 1")

        reader.save("pod.yaml", spec)
        reader.save("web-test.yaml", scenario)
        for words in ("Run it", "$ meshnet init-container", "> web-init.yaml", "> plugin.yaml"):
            page.run(words)
        # `lab up` replaces a lab with the same prefix, such as that of test_lab.
        start, verify, stop = typed_commands(page.take("$ sudo meshnet lab up").replace("mnlab-", "mnspec-"))
        try:
            page.type(f"{start[0]} --prefix mnspec-", start[1])
            page.type(*verify)
        finally:
            page.type(f"{stop[0]} --prefix mnspec-", stop[1])


@pytest.mark.needs("envoy")
def test_envoy(reader):
    with following("envoy", reader) as page:
        page.take("keep the pod of")
        server = create_pod(Page("tutorial", reader))
        envoy = start_envoy(page)
        page.run("send a request")
        assert clients(server) == ["10.99.0.1"]
        reader.stop(envoy, signal.SIGINT)  # flushes the access log
        example = page.text("Envoy prints the request")
        assert ENVOY_VARYING.sub("N", example) in ENVOY_VARYING.sub("N", envoy.log.read_text())

        page.take("To undo it")
        ((request, _),) = typed_commands(page.take("send a request"))
        assert reader.shell(f"{request} --max-time 1").returncode
        reader.output(page.code("meshnet remove"))
        reader.output(request)


def start_envoy(page, options=""):
    """Start Envoy in the pod. ``options`` are added to those of ``meshnet envoy``."""
    reader = page.reader
    reader.output(f"install {envoy_binary()} /run/bin/envoy")  # the checkout may be unreadable for the sidecar's user
    reader.environment["MESHNET_ENVOY"] = "/run/bin/envoy"
    ((command, _),) = typed_commands(page.take("Start Envoy as root"))
    command = command.replace("pod.yaml", f"pod.yaml {options}")
    envoy = reader.spawn(f"{page.code('ip netns exec pod')} -c {shlex.quote(f'exec {command}')}")
    wait_until_shown([page.code("starting main")], envoy.log.read_text)
    return envoy


@pytest.mark.needs("haproxy")
@pytest.mark.parametrize(
    ("header", "mode", "setting"),
    [("proxy-protocol", "tcp", "send-proxy-v2"), ("x-forwarded-for", "http", "option forwardfor")],
)
def test_load_balancer(reader, header, mode, setting):
    tutorial = Page("tutorial", reader)
    server = create_pod(tutorial)
    for address in ("10.0.0.7", SERVER[4]):
        reader.output(f"ip -n client address add {address}/32 dev lo")
    reader.output("ip -n client link set lo up")
    with following("load-balancer", reader) as page:
        spec = page.text("In the spec, name the header")
        assert header in spec
        reader.save("pod.yaml", spec.replace("proxy-protocol", header))
        page.take("Apply the spec")
        reader.output(typed_commands(tutorial.take("Apply it."))[0][0])
        tutorial.start("Start the proxy")

        page.take("Make the balancer send the header")
        separator = " " if mode == "tcp" else "\n"  # an option of the server, or a line of its own
        reader.save("haproxy.cfg", HAPROXY.format(mode=mode, setting=separator + page.code(setting)))
        reader.spawn("ip netns exec client haproxy -f haproxy.cfg")
        wait_until(lambda: reader.output("ip netns exec client ss -Hltn sport = 80"))
        page.take("Check the result")
        reader.output(f"ip netns exec client curl -sSf http://{SERVER[4]}/")
        assert clients(server) == [SERVER[4]]


def test_explain(reader):
    tutorial = Page("tutorial", reader)
    create_pod(tutorial)
    with following("explain", reader) as page:
        assert "inbound-proxy: intercepted" in page.run("explain --netns pod")
        page.run("Describe the packet as for")
        page.take("Read the last line")
        inbound, follow = typed_commands(page.take("--peer client"))
        proxy = tutorial.start("Start the proxy")
        output = page.type(*inbound)
        assert "the real path matches the prediction" in output
        assert str(*workers_of(proxy)) in output.splitlines()[-1], output
        tracer = reader.spawn(follow[0])

        def traced_request():
            reader.output("ip netns exec client curl -sSf http://10.99.0.2/")
            return "TPROXY" in tracer.log.read_text()

        wait_until(traced_request)
        assert is_tracing(reader, "ip netns exec pod")
        reader.stop(tracer, signal.SIGINT)
        assert not is_tracing(reader, "ip netns exec pod")

        reader.output(f"iptables -t nat -A PREROUTING -p tcp --dport 80 -j DNAT --to-destination {LAPTOP[4]}")
        page.run("Save the rules and the network settings")
        packet = f"--iface wan0 --src {SERVER[4]} --dst {WAN[4]} --dport 80"
        page.take("Pass the files")
        output = reader.output(f"meshnet explain {page.code('--rules node.rules')} {packet}")
        assert f"redirected: sent to {LAPTOP[4]} port 80; the packet is forwarded via lan0" in output

        command = "meshnet explain --pid 1 --from alice --to example.org:443"
        lines = ["rejected: the allowlist (--allow) of up-alice rejects example.org, so the proxy refuses it"]
        with allowing_only_example_com(reader):  # in a new PID namespace, pid 1 is a process of the router
            page.type(f"unshare --pid --fork --mount-proc {command}", lines)


def test_meshnet_init(reader):
    reader.save("/run/bin/meshnet-init", f'#!/bin/sh\nexec {shlex.join(MESHNET_INIT)} "$@"\n')
    reader.output("chmod +x /run/bin/meshnet-init")
    reader.output("ip netns add pod && ip -n pod link set lo up")  # the router has SSH, so it would get a warning
    list_rules = "ip netns exec pod iptables-save"
    with following("meshnet-init", reader) as page:
        command = typed_commands(page.take("meshnet-init -p"))[0][0].removesuffix(" --print-spec")
        command = f"ip netns exec pod {command}"
        page.take("preview the rules")
        assert "ISTIO_INBOUND" in reader.output(f"{command} {page.code('--dry-run')}")
        assert reader.output(list_rules) == ""
        page.take("Check the container's log")
        command = command.replace("REDIRECT", "TPROXY")
        assert "warning: in TPROXY mode" in reader.output(command)
        assert "ISTIO_INBOUND" in reader.output(list_rules)
        page.take("To fix those bugs")
        assert "warning" not in reader.output(f"{command} {page.code('--profile meshnet')}")
        rules = reader.output(list_rules)
        assert "MESHNET_INBOUND" in rules and "ISTIO_INBOUND" not in rules


def test_troubleshooting(reader):
    """The three first commands find a proxy that isn't running."""
    reader.save("lan.yaml", ROUTER_SPEC)
    reader.output("meshnet apply lan.yaml")
    with following("troubleshooting", reader) as page:
        status, doctor, watch = (command for command, _ in typed_commands(page.take("meshnet status --strict #")))
        for command in (status, doctor):
            result = reader.shell(command)
            assert result.returncode == 1 and "12345" in result.stdout, result.stdout
        code, output = watch_attempt(reader, watch, 443)
        assert code == 1 and "fails (observed)" in output, output

        assert reader.shell(page.code("sudo meshnet doctor --save")).returncode == 1
        assert "12345" in json.dumps(json.loads(reader.output("cat report.json")))
        reader.output(page.code("meshnet remove"))
        assert page.code("nothing is applied") in reader.output(status)
