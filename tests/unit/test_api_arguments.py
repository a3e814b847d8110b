"""The Python API and the command line refuse the same mistakes, before they open a namespace."""

from pathlib import Path

import pytest

import meshnet
from tests.unit.cli.invocation import HEAD, make_cli_runner

SPEC = meshnet.Spec()
ABSENT = "meshnet-test-absent"
VALID = {
    **{name: {"spec": SPEC, "netns": ABSENT} for name in ("apply", "diff", "compile", "verify")},
    **{name: {"netns": ABSENT} for name in ("remove", "explain", "doctor", "watch")},
    "trace": {"packet": meshnet.Packet(), "netns": ABSENT},
    "compare": {"first": SPEC, "second": SPEC},
    "run": {"command": ["true"]},
}
INVALID = {
    "apply diff compile verify remove explain doctor compare": {"backend": ["nft", None]},
    "apply diff compile verify remove explain doctor trace watch": {"netns": [5, "a\0"], "pid": [0, True, "1/../2"]},
    "apply compile": {"spec": [None, []]},
    "diff verify": {"spec": [[]]},
    "compile": {"families": [(), 4, ("ipv4",), (4, 5)]},
    "remove": {"drain": [-1, True, "60", float("nan")], "dry_run": ["no"], "progress": [1]},
    "verify trace": {"peer": [1]},
    "explain trace": {"packet": [{}, "tcp"]},
    "explain doctor compare": {"pod": ["web", {}]},
    "explain": {"conversation": ["false"]},
    "doctor": {"thorough": ["no"], "envoy_config": [3.5]},
    "compare watch": {"family": ["6", 5]},
    "watch": {"nft_filter": [80]},
    "load": {"file": [None, 987]},
    "run": {
        "command": [[], [1], b"true"],
        "allow": [True, [1]],
        "udp": ["no"],
        "host_ports": ["80", [0], [65536]],
        "timeout": [-1, "1"],
        "ca": [1],
        "cwd": [1.5],
    },
    "Packet": {
        "direction": ["inbound"],
        "proto": ["TCP", 6],
        "state": ["new"],
        "dport": [65536, "80", True],
        "sport": [-1],
        "uid": [2**32 - 1],
        "gid": ["root"],
        "groups": [5, [-1]],
        "mark": [2**32],
        "iface": [1],
        "src": [0],
    },
    "PodSettings": {
        "addresses": ["10.0.0.9/24", [1]],
        "sidecar": ["envoy"],
        "forward": ["false"],
        "inbound_port": [0],
        "sidecar_uid": [-1],
        "sidecar_mark": ["0x539"],
    },
}


@pytest.mark.parametrize(
    ("function", "name", "values"),
    [
        (function, *entry)
        for functions, entries in INVALID.items()
        for function in functions.split()
        for entry in entries.items()
    ],
)
def test_invalid_argument_is_named(function, name, values):
    for value in values:
        with pytest.raises(meshnet.InvalidValue, match=name):
            getattr(meshnet, function)(**VALID.get(function, {}) | {name: value})


@pytest.mark.parametrize("fields", [{"profile": "linkerd"}, {"families": (5,)}, {"inbound": {"mode": "tproxy"}}])
def test_spec_built_in_python_is_checked(fields):
    with pytest.raises(meshnet.SpecError):
        meshnet.apply(meshnet.Spec(**fields), netns=ABSENT)


@pytest.mark.parametrize("path_type", [str, Path])
def test_path_is_accepted_for_a_spec(tmp_path, path_type):
    file = tmp_path / "pod.yaml"
    file.write_text(f"---\n{HEAD}outbound: {{port: 4140}}\n")
    assert "--to-ports 4140" in str(meshnet.compile(path_type(file), families=[4]))
    assert meshnet.explain(path_type(file), meshnet.Packet("out", groups=[5], sport=None)).port == 4140


@pytest.mark.parametrize(
    "line",
    [
        "explain --in --out",
        "explain --no-forward --forward",
        "explain --scenario cases.json --dport 80",
        "trace --out --in",
        "trace --follow --dport 80",
        "trace --follow --peer client",
        "trace --family 6",
    ],
)
def test_contradictory_options(capsys, line):
    code, _, err = make_cli_runner(capsys)(*line.split(), "--netns", ABSENT)
    assert code == 2
    assert all(word in err for word in line.split() if word.startswith("--"))


def test_rule_file_with_carriage_returns_as_line_ends(tmp_path):
    file = tmp_path / "saved.rules"
    file.write_bytes(b"# saved\r*nat\r-A PREROUTING -p tcp -j REDIRECT --to-ports 15006\rCOMMIT\r")
    assert meshnet.explain(file).result == "inbound-proxy"
