"""The documentation site that `make site` has built, in a browser: `make site-test`."""

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, ViewportSize, expect, sync_playwright

import prism_client
from prism_gateway.rest.routes import read_routes
from tests import needs

HTML = Path(__file__).parents[2] / "build" / "site" / "html"
WIDE = ViewportSize(width=1360, height=768)
NARROW = ViewportSize(width=375, height=740)
#: The pages that show how to do a task.
GUIDE = re.compile(r"(guides|sandboxes|integrations|operations)/|(datasets|histories)\.html")
#: Returns the beginning of each element that is cut off at the right.
FIND_CUT_OFF = """selector => [...document.querySelectorAll(selector)]
    .filter(each => each.scrollWidth > each.clientWidth + 1)
    .map(each => each.textContent.trim().slice(0, 40))"""


@pytest.fixture
def page() -> Iterator[Page]:
    """The front page, opened as a file. The test fails if the browser asks any server."""
    chromium = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    needs.Need("Chromium", lambda: chromium, "make install-dev").check()
    problems: list[str] = []
    with sync_playwright() as playwright:
        flags = ["--no-sandbox", "--host-resolver-rules=MAP * ~NOTFOUND"]
        page = playwright.chromium.launch(executable_path=chromium, args=flags).new_page()
        page.on(
            "requestfailed",
            lambda each: "ABORTED" in str(each.failure) or problems.append(each.url),
        )
        page.on("pageerror", lambda error: problems.append(error.message))
        page.set_viewport_size(WIDE)
        page.goto((HTML / "index.html").as_uri())
        yield page
    assert problems == []


def test_no_file_loads_anything_from_a_server() -> None:
    loads = re.compile(r"""(?:\ssrc=|<link [^>]*href=|url\(|@import )["']?(?:https?:)?//""")
    files = [*HTML.rglob("*.html"), *HTML.rglob("*.css")]
    assert len(files) > 50
    assert [file for file in files if loads.search(file.read_text())] == []


def test_the_references_have_every_class_and_every_call() -> None:
    text = "".join(file.read_text() for file in [*HTML.glob("reference/*.html"), HTML / "api.html"])
    assert [name for name in prism_client.__all__ if f'id="prism_client.{name}"' not in text] == []
    assert [each.rpc.name for each in read_routes() if f"<h3>{each.rpc.name}<" not in text] == []


@pytest.mark.parametrize(
    ("words", "first"),
    [("rollouts", "guides/rollouts.html"), ("start_exec", "reference/sdk-")],
)
def test_search_works_without_a_server(page: Page, words: str, first: str) -> None:
    page.get_by_placeholder("Search").fill(words)
    page.keyboard.press("Enter")
    # Pages with the word in a heading have the same score, in any order.
    best = page.locator("ul.search a").first.get_attribute("data-score")
    expect(page.locator(f"ul.search a[data-score='{best}'][href^='{first}']").first).to_be_visible()


@pytest.mark.parametrize(
    "words", ["checkpoint", "peak memory", "data set", "spot", "Claude Code", "Playwright"]
)
def test_search_finds_a_guide_first_and_decisions_last(page: Page, words: str) -> None:
    page.get_by_placeholder("Search").fill(words)
    page.keyboard.press("Enter")
    expect(page.locator(".search-summary")).to_contain_text("Search finished", timeout=30_000)
    found = page.locator("ul.search > li > a").evaluate_all(
        "links => links.map(link => link.getAttribute('href'))"
    )
    assert GUIDE.match(found[0]), found[:5]
    assert found == sorted(found, key=lambda link: link.startswith(("adr/", "CHANGELOG")))


@pytest.mark.parametrize("size", [WIDE, NARROW], ids=["wide", "narrow"])
def test_the_first_screen_has_code_and_a_picture(page: Page, size: ViewportSize) -> None:
    page.set_viewport_size(size)
    expect(page.locator("article .highlight-python").first).to_be_in_viewport(ratio=1)
    expect(page.locator("article img").first).to_be_in_viewport(ratio=1)


def test_the_menu_opens_on_a_telephone(page: Page) -> None:
    page.set_viewport_size(NARROW)
    page.locator(".mobile-header .nav-overlay-icon").click()
    page.locator(".sidebar-tree").get_by_role("link", name="Limits", exact=True).click()
    expect(page.locator("h1")).to_contain_text("Limits")


def test_no_code_is_cut_off_and_no_page_is_wider_than_the_screen(page: Page) -> None:
    code = "html, article pre, article .sig"
    # On a telephone, a table with many columns scrolls.
    screens = [(WIDE, f"{code}, article .table-wrapper"), (NARROW, code)]
    cut_off = []
    for file in sorted(HTML.rglob("*.html")):
        page.goto(file.as_uri())
        screens.reverse()  # so each page needs only one resize
        for size, selector in screens:
            page.set_viewport_size(size)
            found = page.evaluate(FIND_CUT_OFF, selector)
            cut_off += [f"{file.relative_to(HTML)}, {size['width']} px: {text}" for text in found]
    assert not cut_off, "\n".join(cut_off)
