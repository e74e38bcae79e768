"""The reference pages match the commands, and links between pages lead somewhere."""

import posixpath
import re
from pathlib import Path

import pytest

from deploy.site import build as site
from docs import generate
from docs.generators.numbers import update_numbers
from prism_gateway.rest.routes import read_routes
from tests import needs
from tests.rigs.programs import run_program
from tests.unit.pages import PAGES, ROOT

FILE_NAME = r"`((?:prism_|tests/|deploy/|bench/|docs/|proto/)[\w./-]+\.\w+)`"


def _anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)", page.read_text(encoding="utf-8"), re.M)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_the_generated_pages_are_current() -> None:
    pages = generate.current_pages()
    stale = [file.name for file, text in pages.items() if file.read_text(encoding="utf-8") != text]
    assert not stale, "run `make docs`"


def test_a_marked_number_gets_the_value_of_the_code() -> None:
    text = "2, 1,024 KiB<!--RING_BYTES--> and 7<!--UNKNOWN-->"
    assert update_numbers(text) == "2, 16 MiB<!--RING_BYTES--> and 7<!--UNKNOWN-->"


def test_each_number_in_the_tables_of_limits_comes_from_the_code() -> None:
    rows = re.findall(r"^\|.*", (ROOT / "docs/limits.md").read_text(encoding="utf-8"), re.M)
    other = r"\d[\d,.]*(?: \w+)?<!--\w+-->|`.*?`|\]\(.*?\)|E2B|Linux [\d.]+|cgroup v\d"
    assert not [row for row in rows if re.search(r"\d", re.sub(other, "", row))]


def test_the_index_of_the_api_has_each_call_with_an_anchor_of_its_own() -> None:
    text = (ROOT / "docs/api.md").read_text(encoding="utf-8")
    headings = [each.lower() for each in re.findall(r"^#+ (.*)", text, re.M)]
    assert len(headings) == len(set(headings))
    assert not [each for each in read_routes() if f"](#{each.rpc.name.lower()})" not in text]


def test_each_decision_has_a_number_of_its_own() -> None:
    numbers = [page.name[:4] for page in (ROOT / "docs" / "adr").glob("0*.md")]
    assert len(numbers) == len(set(numbers)), sorted(numbers)


def test_the_index_lists_each_decision_once_with_its_title() -> None:
    folder = ROOT / "docs" / "adr"
    listed = re.findall(r"^- \[(.*)\]\((.*)\)$", (folder / "README.md").read_text(), re.M)
    pages = [(page.read_text().partition("\n")[0][2:], page.name) for page in folder.glob("0*.md")]
    assert sorted(listed) == sorted(pages)


@needs.Need("a checkout of git", (ROOT / ".git").exists, "make test in a clone", is_optional=True)
def test_each_decision_that_a_file_names_exists() -> None:
    numbers = {int(page.name[:4]) for page in (ROOT / "docs" / "adr").glob("0*.md")}
    search = ["git", "grep", "--untracked", "-IoE", "(ADRs? |adr/)[0-9]+"]
    found = run_program(*search, cwd=ROOT).stdout
    assert not [
        line for line in found.splitlines() if int(re.split("[ /]", line)[-1]) not in numbers
    ]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_and_file_names_on_a_page_exist(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    for target, anchor in re.findall(r"\]\((?!https?:)([^)#]*)(?:#([^)]*))?\)", text):
        file = page.parent / target if target else page
        assert file.exists(), f"a link leads nowhere: {target}"
        assert not anchor or anchor in _anchors(file), f"{file.name} has no heading #{anchor}"
    if page.name != "CHANGELOG.md":
        for name in re.findall(FILE_NAME, text):
            assert (ROOT / name).exists(), f"a file that is named does not exist: {name}"


def test_the_code_of_each_stage_is_where_the_architecture_says() -> None:
    text = (ROOT / "docs/architecture.md").read_text(encoding="utf-8")
    places = re.findall(rf"`([\w.]+)`\s+in\s+{FILE_NAME}", text)
    assert places
    for name, file in places:
        source = (ROOT / file).read_text(encoding="utf-8")
        for part in name.split("."):
            # A function or a class, a constant, or a function in C.
            definition = rf"(def|class) {part}\b|^{part}:|^\w+ {part}\("
            assert re.search(definition, source, re.M), f"{file} does not define {name}"


@pytest.mark.parametrize(
    "page", [*sorted(ROOT.glob("docs/guides/*.md")), ROOT / "docs/rest.md"], ids=lambda it: it.name
)
def test_the_programs_of_a_guide_are_examples_that_tests_run(page: Path) -> None:
    files = [*ROOT.glob("docs/examples/**/*.py"), *ROOT.glob("docs/examples/typescript/*.ts")]
    examples = [file.read_text(encoding="utf-8") for file in files]
    text = page.read_text("utf-8")
    for program in re.findall(r"^```(?:python|typescript)\n(.*?)^```$", text, re.M | re.S):
        assert any(program in example for example in examples)


@pytest.mark.parametrize(("name", "example"), [("README.md", "hello"), ("docs/README.md", "steps")])
def test_a_front_page_begins_with_an_example_that_tests_run(name: str, example: str) -> None:
    text = (ROOT / name).read_text(encoding="utf-8")
    program = re.findall(r"^```python\n(.*?)^```$", text, re.M | re.S)[0]
    assert (ROOT / f"docs/examples/{example}.py").read_text(encoding="utf-8").endswith(program)


def test_the_readme_is_short() -> None:
    assert len((ROOT / "README.md").read_text(encoding="utf-8").splitlines()) <= 150


def test_the_menu_of_the_site_has_every_page() -> None:
    pages = site.collect(ROOT)
    in_menu = {"index.md"} | {
        posixpath.normpath(posixpath.join(posixpath.dirname(path), entry))
        for path, text in pages.items()
        if path.endswith("index.md")
        for entry in re.findall(r"<(.*\.md)>$", text, re.M)
    }
    missing = {path for path, text in pages.items() if "orphan: true" not in text} - in_menu
    assert not missing, "add these pages to a table of docs/README.md or docs/operations/README.md"
