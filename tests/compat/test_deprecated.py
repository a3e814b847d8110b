"""Deprecated names do what they used to do, except where that was unsafe."""

import json
import ssl

import pytest

from meshnet.lab.testbed.servers import Counts
from meshnet.testing import Answered, CallResult
from tests.compat.bench import POD
from tests.compat.recordings import add_scenarios
from tests.compat.surface import api_server
from tests.scratch import require


def test_answered_takes_its_old_arguments():
    answered = Answered(who="nobody", saw="timeout", counts=Counts(failures=1), arrows=())
    assert answered == CallResult("failed", "timeout", Counts(failures=1), ())
    assert (answered.who, answered.saw, answered.arrows) == ("nobody", "timeout", ())
    assert Answered(who="direct", saw=POD) == Answered("direct", saw=POD) == CallResult("direct", POD, Counts(), ())
    assert Answered("nobody", "reset", Counts(), ()).who == "nobody"
    with pytest.raises(TypeError, match="answered_by"):
        Answered(who="direct", answered_by="loop", saw=POD)


@pytest.mark.slow
def test_envoy_flags(bench):
    spec = (bench.folder / "redirect.yaml").read_text()
    old = bench.output("meshnet envoy - --tcp 80 --dials loopback --carries proxy-protocol", spec)
    new_spec = spec.replace("mode: redirect", "mode: redirect, connectTo: loopback, ports: [80]")
    assert old == bench.output("meshnet envoy - --tcp 80 --address-header proxy-protocol", new_spec)
    assert "--dials" not in bench.output("meshnet envoy --help")


@pytest.mark.slow
def test_sidecar_dials_loopback(root_bench):
    bench = root_bench
    spec = bench.folder / "redirect.yaml"
    spec.write_text(spec.read_text().replace("mode: redirect", "mode: redirect, ports: [80]"))
    bench.output(f"meshnet apply {spec} --netns {bench.pod}")
    with (
        bench.web_server(bench.pod, "127.0.0.1"),
        bench.background(f"meshnet sidecar {spec} --dials loopback", bench.pod) as proxy,
    ):
        assert proxy.stdout.readline() == "ready\n"
        assert bench.fetch(POD, bench.client).returncode == 0


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("line", "replacement"),
    [
        ("sidecar redirect.yaml --dials loopback --netns /no/such/namespace", "inbound.connectTo"),
        ("cni watch --root node --service-account --remove-taint a --node n", "--daemon-set"),
        ("cni watch --root node --uninstall-at-end --daemon-set a/b", "only --daemon-set"),
    ],
)
def test_unsafe_combination_is_refused(bench, line, replacement):
    result = bench.run(f"meshnet {line}")
    assert result.returncode == 2
    assert replacement in result.stderr.splitlines()[-1]


@pytest.mark.long
@pytest.mark.root
def test_uninstall_at_end(bench):
    bench.write_entry()
    with bench.background(f"meshnet cni watch --entry entry.json --uninstall-at-end {bench.node}") as agent:
        copy = bench.folder / "net.d/10-mesh.by-meshnet.conflist"
        assert any(copy.exists() for _ in agent.stderr)
        agent.terminate()
        assert agent.wait(60) == 0
    assert not copy.exists()


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.parametrize("granted_verb", ["get", "delete"])
def test_service_account_token_is_stored_only_if_read_only(bench, granted_verb):
    require(["openssl", "unshare"])
    account = bench.folder / "run/secrets/kubernetes.io/serviceaccount"
    account.mkdir(parents=True)
    (account / "token").write_text("test-token")
    subject = "-subj /CN=api -addext subjectAltName=IP:127.0.0.1"
    bench.output(f"openssl req -x509 -newkey ed25519 -nodes {subject} -keyout key -out {account}/ca.crt")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(account / "ca.crt", bench.folder / "key")

    def review(body):
        return {"status": {"allowed": json.loads(body)["spec"]["resourceAttributes"]["verb"] == granted_verb}}

    with api_server(review, tls) as port:
        line = f"unshare -m sh -c 'mount -n --bind run /var/run && meshnet cni install --service-account {bench.node}'"
        result = bench.run(line, KUBERNETES_SERVICE_HOST="127.0.0.1", KUBERNETES_SERVICE_PORT=str(port))
    is_stored = any("test-token" in file.read_text() for file in bench.folder.glob("net.d/*") if file.is_file())
    assert (result.returncode, is_stored) == ((0, True) if granted_verb == "get" else (2, False)), result.stderr


@pytest.mark.slow
def test_shadowed_rule_has_the_old_keys(bench):
    (finding,) = json.loads(bench.run("meshnet doctor --rules shadowed.rules --thorough -o json").stdout)["findings"]
    assert (finding["where"]["comment"], finding["taken_by"][0]["comment"]) == ("ssh", "all")


@pytest.mark.long
@pytest.mark.parametrize(
    ("text", "message"),
    [("steps: 3", "steps: expected a list"), ("steps: [{say: a}]", "exactly one of"), ("sidecar: {dails: 1}", "dails")],
)
def test_mistake_in_an_old_scenario_file(bench, text, message):
    add_scenarios(bench, {"wrong": f"cure: none\n{text}\n"})
    result = bench.run("meshnet lab list")
    assert result.returncode == 2
    assert message in result.stderr
