import pytest

from meshnet.core.model.errors import SpecError, UsageError
from meshnet.lab.interactive import trial
from meshnet.lab.loading import catalog, loader
from meshnet.lab.loading.user_file import load_scenario

STEPS = "steps: [{name: client, expect: client}]\n"
PLAIN = "sidecar: {kind: none}\napplication: {uid: null}\n" + STEPS
TWO = PLAIN + "fixVariant: b\nvariants: [{name: a}, {name: b}]\n"


@pytest.fixture
def save(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def write(name, text):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        return name

    return write


def test_an_empty_file_is_asked_for_steps(save):
    with pytest.raises(SpecError, match="file is empty: a scenario needs steps"):
        load_scenario(save("empty.yaml", "\n"))


@pytest.mark.slow
def test_every_bundled_scenario_passes_the_checks_of_a_file():
    files = sorted(loader.SCENARIO_DIRECTORY.glob("*.yaml"), key=lambda path: path.stem)
    assert tuple(load_scenario(str(file)) for file in files) == loader.bundled_scenarios()


@pytest.mark.slow
def test_files_are_selected_beside_bundled_scenarios(save):
    files = [save("my <own>.yaml", PLAIN), save("dir/..yml", "\ufeff" + TWO.replace("\n", "\r\n"))]
    scenarios, _ = catalog.select_scenarios(files)
    assert [(scenario.name, len(scenario.runs)) for scenario in scenarios] == [("my-own", 6), ("scenario", 12)]
    with pytest.raises(UsageError, match="two scenarios are named x"):
        catalog.select_scenarios([save("x.yaml", PLAIN), save("dir/x.yaml", PLAIN)])


@pytest.mark.parametrize(("suffix", "variant"), [("", "b"), ("/a", "a")])
def test_a_variant_of_a_file_can_be_started(save, monkeypatch, suffix, variant):
    monkeypatch.setattr(catalog, "all_scenarios", tuple)
    assert trial.find_variant(save("dir/mine", TWO) + suffix).variants[0].name == variant
    with pytest.raises(UsageError, match=r"cannot read dir/gone\.yaml"):
        trial.find_variant("dir/gone.yaml")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("apiVersion: meshnet/v1\nkind: Host\n", "is a spec, not a scenario"),
        ("about: nothing\n", "nothing is checked"),
        ("steps: [{name: client}]\n", "nothing is checked"),
        (STEPS + "rules: my.rules\n", "`my.rules` is not a rule or a route"),
        (STEPS + "rules: ip netns add x\n", "is not a rule or a route"),
        (STEPS + "rules: '*nat'\n", "add the line COMMIT"),
        (STEPS + "rules: table ip x {\n", "add the closing brace"),
        (STEPS + "rules: iptables -A INPUT -p tcp --dport 99999 -j DROP\n", "rules: line 1"),
        (STEPS + "rules: iptables -A INPUT -j DROP\nspec: {}\n", "both a spec and rules"),
        (STEPS + "rules: iptables -A INPUT -j DROP\nbackends: [nftables]\n", "only iptables-legacy or"),
        (STEPS + "rules: iptables -A INPUT -j DROP\nfamilies: [ipv6]\n", "use ip6tables"),
        (STEPS + "spec: gone.yaml\n", r"mine\.yaml:2: spec: cannot read gone\.yaml"),
        (STEPS + 'spec: "a\\0b"\n', r"mine\.yaml:2: spec: "),
        (STEPS + "rules: sysctl -w vm.swappiness=1\n", "is not a rule or a route"),
        ("steps: [{name: a, expect: pod, target: db.example.com}]\n", "use an IP address"),
        ("steps: [{name: a, expect: pod, target: 224.0.0.1}]\n", "routable unicast"),
        ("steps: [{name: a, expect: pod, origin: 192.0.2.1, target: 'fd77::1'}]\n", "mixes IPv4 and IPv6"),
        ("families: [ipv4]\nsteps: [{name: a, expect: pod, target: 'fd77::1'}]\n", "nothing runs with IPv6"),
        (STEPS + "families: []\n", "nothing would run"),
        (STEPS + "backends: []\n", "nothing would run"),
        (STEPS + "variants: [{name: a}, {name: a, applied: false}]\n", "two are named 'a'"),
        (STEPS + "fixVariant: b\nvariants: [{name: a}]\n", "fixVariant: no variant is named 'b'"),
        (STEPS + "sysctls: [vm/swappiness=1]\n", "not a network sysctl"),
        (STEPS + "sysctls: [net/../vm/swappiness=1]\n", "not a network sysctl"),
        ("steps: [{name: a, expect: node, origin: node}]\n", "the topology has no host node"),
        (STEPS + "spec: {inbound: {mode: tprxy}}\n", r"mine\.yaml:2: .*tproxy"),
    ],
)
def test_a_mistake_is_found_before_the_run(save, text, message):
    with pytest.raises(SpecError, match=message):
        load_scenario(save("mine.yaml", text))
