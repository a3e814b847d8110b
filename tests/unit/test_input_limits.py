"""Each reader refuses input beyond its limits, and names the limit."""

import json

import pytest

from meshnet.core.spec.dialects.load import parse_yaml
from tests.unit.cli.invocation import make_cli_runner

ADDRESSES = ",".join(f"10.0.0.{number}" for number in range(100))
MERGES = "a0: &a0 {x: 1}\n" + "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(18))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "start", "repeated", "count", "end", "message"),
    [
        ("compile --pod", "x: [", "1,", 250_000, "1]", "more than 250000 values"),
        pytest.param("compile --pod", MERGES, "", 0, "", "more than 250000 values", id="merges"),
        ("compile --pod", "x: 1", ":1", 2000, "", "more than 1000 digits"),
        ("compile --pod", "x: !!bool maybe", "", 0, "", "invalid YAML"),
        ("compile --dialect kuma", "x: ", "a", 4 << 20, "", "the limit is 4 MiB"),
        ("compile --dialect kuma", "x: [&a ", "a", 1 << 20, ", *a, *a, *a, *a]", "aliases expanded"),
        ("compile --dialect kuma", "x: ", "[", 101, "", "the limit is 100 levels"),
        ("explain --rules", "*nat\n", "\n", 500_000, "COMMIT\n", "more than 500000 lines"),
        ("explain --rules", "*nat\n", "# a b c d e f g h i j k l m n o p q r s t\n", 250_000, "COMMIT\n", "words"),
        ("explain --rules", "*nat\n-A OUTPUT", " -m mark --mark 1", 300, "\nCOMMIT\n", "more than 1000 words"),
        ("explain --rules", "*nat\n-A OUTPUT -s ", "10.0.0.1,", 10_000, "10.0.0.2\nCOMMIT\n", "more than 10000 rules"),
        pytest.param(
            "compile --dialect kuma", json.dumps(dict.fromkeys(range(101))), "", 0, "", "too many keys", id="keys"
        ),
        pytest.param(
            "explain --rules",
            "*nat\n",
            f"-A OUTPUT -s {ADDRESSES} -d {ADDRESSES}\n",
            11,
            "COMMIT\n",
            "add more than 100000",
            id="products",
            marks=pytest.mark.long,
        ),
        ("inject --remove", "kind: List\n# ", "a", 16 << 20, "", "larger than 16 MiB"),
        pytest.param("inject --remove", f"kind: List\n{MERGES}---\n" * 2, "", 0, "", "2000000 values", id="manifest"),
        ("doctor", "*nat\n# ", "a", 1 << 20, "\nCOMMIT\n", "longer than 1 MiB"),
        ("explain --scenario", "{", " ", 4 << 20, "}", "larger than 4 MiB"),
    ],
)
def test_refusal(capsys, tmp_path, command, start, repeated, count, end, message):
    file = tmp_path / "input"
    file.write_text(start + repeated * count + end)
    code, _, err = make_cli_runner(capsys)(*command.split(), str(file))
    assert code == 2 and message in err.replace(str(file), "")


@pytest.mark.parametrize("text", ["a: &a {port: 80}\nb: {<<: *a}\n---\n", json.dumps({"a": "🙂", "b": {"port": 80}})])
def test_aliases_and_json_escapes_are_read(text):
    assert parse_yaml(text, "pod.yaml", "Pod", convert_scalars=True)["b"] == {"port": 80}
