"""Check the docs: examples compile, commands run, and links resolve."""

from __future__ import annotations

import json
import re
import runpy
import shlex
from pathlib import Path
from urllib.parse import unquote

import pytest
from click.testing import CliRunner

from meshnet import load
from meshnet.cli.main import meshnet
from meshnet.cni.install import conflist
from meshnet.cni.plugin.config import parse_config
from meshnet.core.compiler.pipeline import compile_spec
from meshnet.core.model.facts import Facts
from meshnet.core.render.plan import render
from meshnet.core.rules.program import Program
from meshnet.core.spec.load import load_data, load_text
from meshnet.init import main as init
from tests.unit.docs.pages import FENCE, PAGES, ROOT, code_blocks, commands, init_commands, relative_path

EXAMPLES = sorted(path for path in (ROOT / "docs" / "examples").iterdir() if path.suffix in (".yaml", ".json"))
FACTS = Facts(
    resolvers=load_text(
        "{apiVersion: meshnet/v1, kind: Interception, dns: {resolvers: [10.96.0.10]}}", ""
    ).dns.resolvers
)

LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")


def anchors(page: Path) -> set[str]:
    """Return a page's anchors: its headings in lower case, with hyphens for spaces and no punctuation."""
    prose = FENCE.sub("", page.read_text(encoding="utf-8"))
    titles = re.findall(r"^#+ (.+)$", prose, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).strip().replace(" ", "-") for title in titles}


def compile_example(example: Path) -> Program:
    return compile_spec(load(example), FACTS)


def test_readme_commands_are_collected() -> None:
    pages = {page for page, _ in commands()}
    assert "README.md" in pages


def is_exhaustive(line):
    return line.startswith("meshnet compare") or "--thorough" in line


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("page", "line"),
    [pytest.param(page, line, marks=[pytest.mark.slow] * is_exhaustive(line)) for page, line in commands()],
)
def test_documented_command_runs(page: str, line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    args = shlex.split(line, comments=True)[1:]
    result = CliRunner().invoke(meshnet, args, catch_exceptions=False, standalone_mode=False)
    assert (result.return_value or 0) == int(line.endswith("# exit 1")), f"{page}: {line}\n{result.output}"
    assert result.output
    if "json" in args or args[0] == "schema":
        json.loads(result.stdout)


@pytest.mark.parametrize(("page", "line"), init_commands())
def test_documented_init_command_runs(page: str, line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert init.main(shlex.split(line, comments=True)[1:], {}) == 0, f"{page}: {line}"
    output = capsys.readouterr().out
    assert "meshnet-init" in output or load_text(output, page).profile in ("istio", "meshnet")


def test_example_conflist_is_valid() -> None:
    text = (ROOT / "docs" / "cni" / "10-mesh.conflist").read_text(encoding="utf-8")
    entry = conflist.find_entry(text)
    assert entry is not None
    config = parse_config("ADD", {"cniVersion": "1.0.0", "name": "mesh", **entry})
    assert load_data(config.interception, "").inbound.mode == "redirect"


def test_init_commands_are_collected() -> None:
    assert {page for page, _ in init_commands()} >= {"docs/guides/meshnet-init.md"}


def test_examples_are_collected() -> None:
    assert {path.suffix for path in EXAMPLES} == {".yaml", ".json"}


@pytest.mark.parametrize("example", EXAMPLES, ids=relative_path)
def test_an_example_compiles_to_rules(example: Path) -> None:
    program = compile_example(example)
    assert program.rules()
    assert render(program).tables


@pytest.mark.parametrize("example", EXAMPLES, ids=relative_path)
def test_spec_name_matches_the_file_name(example: Path) -> None:
    name = load(example).name
    assert name in (example.stem, "default")


def test_readme_shows_make_demo_and_make_test() -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    lines = [line for language, text in FENCE.findall(readme) if language == "sh" for line in text.split("\n")]
    assert {"make demo", "make test"} <= set(lines)


def test_nothing_suggests_installing_meshnet_from_pypi() -> None:
    """PyPI's ``meshnet`` is another project."""
    pip_install = re.compile(r"pip install[^\n]*[ '\"]meshnet(?![-/\w])")
    sources = [*PAGES, *(ROOT / "meshnet").rglob("*.py"), *(ROOT / "scripts").glob("*.*")]
    assert [relative_path(source) for source in sources if pip_install.search(source.read_text(encoding="utf-8"))] == []


def test_readme_shows_the_core_commands() -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    shell_text = "\n".join(text for language, text in FENCE.findall(readme) if language == "sh")
    for verb in ("compile", "apply", "diff", "verify", "remove"):
        assert re.search(rf"^meshnet {verb} ", shell_text, re.MULTILINE), verb


@pytest.mark.parametrize("page", PAGES, ids=relative_path)
def test_links_resolve(page: Path) -> None:
    prose = FENCE.sub("", page.read_text(encoding="utf-8"))
    broken = []
    for target in LINK.findall(prose):
        if re.match(r"[a-z]+:", target):
            continue
        path, _, anchor = unquote(target).partition("#")
        linked_file = page if not path else (page.parent / path)
        if not linked_file.exists() or (anchor and linked_file.suffix == ".md" and anchor not in anchors(linked_file)):
            broken.append(target)
    assert not broken


def test_the_sites_page_of_options_has_nested_commands() -> None:
    render_options = runpy.run_path(str(ROOT / "scripts" / "gen_docs.py"))["render_options"]
    page = render_options()
    assert {"## meshnet apply", "## meshnet lab run", "## kubectl meshnet doctor"} <= set(page.splitlines())
    assert "| `--confirm-within " in page


@pytest.mark.slow
@pytest.mark.parametrize("guide", ["explain"])
def test_a_guide_shows_real_output(guide: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    examples = code_blocks(Path(f"docs/guides/{guide}.md"), "console")
    assert examples
    for example in examples:
        command, _, documented = example.removeprefix("$ meshnet ").removesuffix("…\n").partition("\n")
        output = CliRunner().invoke(meshnet, command).stdout
        assert documented and " ".join(documented.split()) in " ".join(output.split()), command


@pytest.mark.slow
def test_the_picture_of_explain_is_up_to_date(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(ROOT)
    CliRunner().invoke(meshnet, ["explain", "docs/examples/minimal.yaml", "--svg", str(tmp_path / "path.svg")])
    assert (tmp_path / "path.svg").read_bytes() == Path("docs/images/explain.svg").read_bytes()
