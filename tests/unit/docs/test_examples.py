"""What the documents show works: examples compile, commands run, links lead somewhere."""

from __future__ import annotations

import json
import re
import runpy
import shlex
from pathlib import Path
from urllib.parse import unquote

import pytest
from click.testing import CliRunner

from meshnet.cli import init
from meshnet.cli.main import meshnet
from meshnet.cni import conflist
from meshnet.cni.config import parse_config
from meshnet.compiler.pipeline import compile_spec
from meshnet.model.facts import Facts
from meshnet.render.plan import render
from meshnet.rules.program import Program
from meshnet.spec.load import load_data, load_text

ROOT = Path(__file__).resolve().parents[3]
PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
EXAMPLES = sorted(path for path in (ROOT / "docs" / "examples").iterdir() if path.suffix in (".yaml", ".json"))
RESOLVERS = Facts(
    resolvers=load_text(
        "{apiVersion: meshnet/v1, kind: Interception, dns: {resolvers: [10.96.0.10]}}", ""
    ).dns.resolvers
)

FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
PURE = ("meshnet compile ", "meshnet schema", "meshnet explain ", "meshnet compare ", "meshnet doctor ")
PURE += ("meshnet cni manifests", "meshnet init-container")


def name_of(path: Path) -> str:
    return str(path.relative_to(ROOT))


def commands() -> list[tuple[str, str]]:
    """Every line of a shell block that needs neither root nor a namespace, with the page that it is on."""
    return [
        (name_of(page), line)
        for page in PAGES
        for language, text in FENCE.findall(page.read_text(encoding="utf-8"))
        if language == "sh"
        for line in text.splitlines()
        if line.startswith(PURE)
    ]


def headings(page: Path) -> set[str]:
    """The anchors that a page has: its headings in lower case, blanks as hyphens, signs left out."""
    prose = FENCE.sub("", page.read_text(encoding="utf-8"))
    titles = re.findall(r"^#+ (.+)$", prose, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).strip().replace(" ", "-") for title in titles}


def compiled(example: Path) -> Program:
    return compile_spec(load_text(example.read_text(encoding="utf-8"), name_of(example)), RESOLVERS)


def test_there_are_commands_to_try() -> None:
    pages = {page for page, _ in commands()}
    assert "README.md" in pages


@pytest.mark.parametrize(("page", "line"), commands())
def test_a_command_on_a_page_runs(page: str, line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    words = shlex.split(line, comments=True)[1:]
    done = CliRunner().invoke(meshnet, words, catch_exceptions=False, standalone_mode=False)
    assert (done.return_value or 0) == int(line.endswith("# exit 1")), f"{page}: {line}\n{done.output}"
    assert done.output
    if "json" in words or words[0] == "schema":
        json.loads(done.stdout)


def init_commands() -> list[tuple[str, str]]:
    """The lines of shell blocks with ``meshnet-init`` that only print."""
    return [
        (name_of(page), line)
        for page in PAGES
        for language, text in FENCE.findall(page.read_text(encoding="utf-8"))
        if language == "sh"
        for line in text.splitlines()
        if line.startswith("meshnet-init ") and ("--print-spec" in line or "--help" in line)
    ]


@pytest.mark.parametrize(("page", "line"), init_commands())
def test_a_command_of_meshnet_init_runs(page: str, line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert init.main(shlex.split(line, comments=True)[1:], {}) == 0, f"{page}: {line}"
    said = capsys.readouterr().out
    assert "meshnet-init" in said or load_text(said, page).profile in ("istio", "meshnet")


def test_a_network_on_the_page_is_one_that_the_plugin_takes() -> None:
    text = (ROOT / "docs" / "cni" / "10-mesh.conflist").read_text(encoding="utf-8")
    entry = conflist.find_entry(text)
    assert entry is not None
    config = parse_config("ADD", {"cniVersion": "1.0.0", "name": "mesh", **entry})
    assert load_data(config.interception, "").inbound.mode == "redirect"


def test_there_are_commands_of_meshnet_init() -> None:
    assert {page for page, _ in init_commands()} >= {"README.md", "docs/guides/meshnet-init.md"}


def test_there_are_examples() -> None:
    assert {path.suffix for path in EXAMPLES} == {".yaml", ".json"}


@pytest.mark.parametrize("example", EXAMPLES, ids=name_of)
def test_an_example_compiles_to_rules(example: Path) -> None:
    program = compiled(example)
    assert program.rules()
    assert render(program).tables


@pytest.mark.parametrize("example", EXAMPLES, ids=name_of)
def test_every_example_is_named_for_what_it_holds(example: Path) -> None:
    name = load_text(example.read_text(encoding="utf-8"), name_of(example)).name
    assert name in (example.stem, "default")


def test_the_readme_names_its_two_commands() -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    lines = [line for language, text in FENCE.findall(readme) if language == "sh" for line in text.split("\n")]
    assert {"make demo", "make test"} <= set(lines)


def test_no_page_or_message_installs_the_vpn_of_the_same_name() -> None:
    """PyPI's ``meshnet`` is another project."""
    index = re.compile(r"pip install[^\n]*[ '\"]meshnet(?![-/\w])")
    sources = [*PAGES, *(ROOT / "meshnet").rglob("*.py"), *(ROOT / "scripts").glob("*.*")]
    assert [name_of(source) for source in sources if index.search(source.read_text(encoding="utf-8"))] == []


def test_the_readme_shows_each_of_the_five_things() -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    shown = "\n".join(text for language, text in FENCE.findall(readme) if language == "sh")
    for verb in ("compile", "apply", "diff", "verify", "remove"):
        assert re.search(rf"^meshnet {verb} ", shown, re.MULTILINE), verb


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_links_lead_somewhere(page: Path) -> None:
    prose = FENCE.sub("", page.read_text(encoding="utf-8"))
    broken = []
    for target in LINK.findall(prose):
        if re.match(r"[a-z]+:", target):
            continue
        path, _, anchor = unquote(target).partition("#")
        there = page if not path else (page.parent / path)
        if not there.exists() or (anchor and there.suffix == ".md" and anchor not in headings(there)):
            broken.append(target)
    assert not broken


def test_the_options_reference_is_up_to_date() -> None:
    render_options = runpy.run_path(str(ROOT / "scripts" / "gen_docs.py"))["render_options"]
    assert (ROOT / "docs/reference/options.md").read_text(encoding="utf-8") == render_options(), "run make docs"


def test_the_explain_guide_shows_real_output(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(ROOT)
    guide = Path("docs/guides/explain.md").read_text(encoding="utf-8")
    examples = [text for language, text in FENCE.findall(guide) if language == "console"]
    assert examples
    for example in examples:
        command, _, documented = example.removeprefix("$ meshnet ").removesuffix("…\n").partition("\n")
        output = CliRunner().invoke(meshnet, command).stdout
        assert documented and " ".join(documented.split()) in " ".join(output.split()), command
    CliRunner().invoke(meshnet, ["explain", "docs/examples/minimal.yaml", "--svg", str(tmp_path / "path.svg")])
    assert (tmp_path / "path.svg").read_bytes() == Path("docs/images/explain.svg").read_bytes()
