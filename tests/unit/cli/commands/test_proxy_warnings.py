"""``run`` and ``sidecar`` warn about settings that have no effect."""

import pytest


@pytest.fixture(autouse=True)
def _start_nothing(monkeypatch, tmp_path):
    monkeypatch.setattr("meshnet.sandbox.run.run_command", lambda *_: 0)
    for name in ("sidecar_settings", "supervise_sidecar", "exec_lone_sidecar"):
        monkeypatch.setattr(f"meshnet.cli.commands.sidecar.{name}", lambda *_, **__: None)
    monkeypatch.chdir(tmp_path)


def assert_warning(result, advice):
    code, _, err = result
    assert (code, err.count("warning: ")) == (0, bool(advice)), err
    assert advice in err


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("--allow localhost:5432", "use --host-port 5432"),
        ("--allow [::1]:80", "use --host-port 80"),
        ("--allow 127.0.0.0/8", "use --host-port PORT"),
        ("--deny localhost --host-port 80", "remove that option"),
        ("--allow 192.0.2.1:53", "rules for the names"),
        ("--allow a.test --deny *.test", "--deny *.test overrides it"),
        ("--allow 10.1.0.0/16:80 --deny 10.0.0.0/8", "overrides it"),
        ("--policy local", "local line 1: allow localhost:80 has no effect"),
        ("--policy denials", "allow `*`"),
        ("--udp --with proxy", "remove --with"),
        ("--strict", "add --allow"),
        ("--print-spec --summary", "remove --print-spec"),
        ("--allow localhost:80 --host-port 80", ""),
        ("--allow *.test,10.0.0.0/8,0.0.0.0/0 --deny a.test,*.test:25,10.0.0.0/16 --strict", ""),
        ("--deny 127.0.0.0/8 --proxy proxy.test", ""),
    ],
)
def test_run(run_cli, tmp_path, options, advice):
    (tmp_path / "local").write_text("allow localhost:80")
    (tmp_path / "denials").write_text("deny a.test")
    assert_warning(run_cli("run", *options.split(), "true"), advice)


@pytest.mark.parametrize(
    ("fields", "options", "advice"),
    [
        ("outbound: {udpPort: 15002}", "--max-flows 9", ""),
        ("", "--max-flows 9", "no UDP is intercepted"),
        ("inbound: {ports: [], udpPort: 15006, udpPorts: [53], connectTo: loopback}", "", ""),
        ("dns: {capture: all}", "", "run a DNS proxy on port 15053"),
        ("inbound: {mode: none, connectTo: loopback}", "", "set inbound.mode"),
        ("inbound: {mode: none}", "--max-per-client 5", "use --max-connections"),
        ("", "--max-per-client 5000 --max-connections 4096", "raise that limit"),
        ("", "--max-connections 10", ""),
    ],
)
def test_sidecar(run_cli, tmp_path, fields, options, advice):
    (tmp_path / "pod.yaml").write_text(f"apiVersion: meshnet/v1\nkind: Interception\n{fields}")
    assert_warning(run_cli("sidecar", "pod.yaml", *options.split()), advice)
