"""The first steps in the web console. They need no cluster of their own."""

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from tests.integration.gateway.console.pages import Gateway, click, see
from tests.rigs.browser import chromium
from tests.rigs.shared import Project
from tests.rigs.waiting import wait_for

pytestmark = chromium


@pytest.fixture(scope="module")
def served(gateway_project: Project) -> Iterator[Gateway]:
    gateway = Gateway(gateway_project.api)
    yield gateway
    gateway.kill()


def test_new_sandbox_has_a_terminal(page: Page, served: Gateway) -> None:
    page.goto("/#/sandboxes")
    click(page, "New sandbox")
    page.get_by_label("Name", exact=True).fill("tried")
    click(page, "Create")
    page.get_by_role("heading", name="tried Ready").wait_for()
    expect(page.locator("#main")).to_be_focused()
    click(page, "Terminal", "link")
    see(page, "tried:")
    # Bash loses characters that arrive while it handles Ctrl+C, so this waits for the program, and
    # then for the prompt.
    page.keyboard.type("echo $((100 + 23)); sleep 1000\n")
    see(page, "123")
    # Ctrl+C copies a selected text. Otherwise it interrupts the program.
    line = page.locator(".xterm-rows > div").filter(has_text=re.compile("^123"))
    line.dblclick(position={"x": 12, "y": 8}, force=True)
    page.keyboard.press("Control+c")
    wait_for("the copy", lambda: page.evaluate("navigator.clipboard.readText()") == "123")
    page.keyboard.press("Control+c")
    see(page, re.compile(r"\^C\s*\S*tried:\S*#"))
    page.keyboard.type("echo status $?\n")
    see(page, "status 130")
    # All other keys belong to the shell.
    page.keyboard.press("Control+F6")
    assert page.evaluate("document.activeElement.textContent") == "Terminal"
    served.call("DELETE", "sandboxes/tried?force=true")
