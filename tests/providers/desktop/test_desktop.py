"""The Dockerfile, the commands and the programs of docs/guides/agent-code.md work."""

import ast
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import e2b_desktop
import pytest
from e2b_gateway import run_gateway
from PIL import Image
from playwright.sync_api import Page, sync_playwright

from prism_client import Sandbox

ROOT = Path(__file__).parents[3]
EXAMPLES = ROOT / "docs/examples/desktop"
GUIDE = (ROOT / "docs/guides/agent-code.md").read_text()
#: Not `xdotool search`, which fails if a window closes while it looks.
WAIT_FOR_WINDOW = "until xdotool getactivewindow getwindowname | grep '{}'; do sleep 0.5; done"
#: The first test waits for the build.
pytestmark = pytest.mark.timeout(1800)


def follow(first_word: str, then: str = "") -> str:
    """Run the guide's block of commands that begins with a word, and return the output."""
    [block] = re.findall(rf"^```\n({first_word} .*?)^```$", GUIDE, re.M | re.S)
    return subprocess.check_output(("bash", "-ec", block + then), cwd=ROOT, text=True)


@pytest.fixture(scope="module", autouse=True)
def prepared() -> Iterator[None]:
    """Build the image, and set the variables of E2B."""
    follow("prismctl image")
    variables = follow("export", "env | grep ^E2B_")
    with mock.patch.dict(os.environ, [line.split("=", 1) for line in variables.splitlines()]):
        yield
    subprocess.run(("prismctl", "token", "revoke", "desktop"), check=True)


@pytest.fixture
def page() -> Iterator[Page]:
    """A page in a browser of the user's machine."""
    program = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    assert program, "this needs Chromium: run `make install-dev`"
    with sync_playwright() as playwright:
        opened = playwright.chromium.launch(executable_path=program).new_page()
        opened.set_default_timeout(120_000)
        yield opened


@pytest.mark.parametrize(
    ("name", "picture"), [("click_and_type.py", "screen.png"), ("remote_browser.py", "page.png")]
)
def test_example_prints_what_it_says(name: str, picture: str, tmp_path: Path) -> None:
    output = subprocess.check_output((sys.executable, EXAMPLES / name), cwd=tmp_path, text=True)
    docstring = ast.get_docstring(ast.parse((EXAMPLES / name).read_text())) or ""
    assert output.strip() == docstring.partition("Prints:\n")[2].strip()
    with Image.open(tmp_path / picture) as image:
        shades = image.convert("L").histogram()
    assert shades[255] > sum(shades) / 2, "most of the picture is a white page"
    assert sum(shades[:64]) > 100, "the page has text"


def test_a_person_uses_the_desktop_in_a_browser(page: Page, tmp_path: Path) -> None:
    command = (sys.executable, "-u", EXAMPLES / "watch.py")
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as example:
        assert example.stdout is not None
        url = example.stdout.readline().strip()
        [running] = e2b_desktop.Sandbox.list().next_items()
        inside = e2b_desktop.Sandbox.connect(running.sandbox_id).commands

        page.goto(url.partition("&password=")[0])
        page.locator("#noVNC_credentials_dlg.noVNC_open").wait_for()
        page.goto(url)
        page.locator("html.noVNC_connected").wait_for()
        inside.run(WAIT_FOR_WINDOW.format("xterm\\|user@"))
        page.locator("#noVNC_container canvas").focus()
        page.keyboard.type("touch typed\n", delay=50)
        inside.run("until test -e typed; do sleep 0.1; done")
        page.screenshot(path=tmp_path / "viewer.png")
        example.communicate("\n")
    assert example.returncode == 0


def test_a_desktop_with_the_internet_opens_a_url() -> None:
    with run_gateway("--e2b-internet"), e2b_desktop.Sandbox.create() as desktop:
        desktop.open("http://example.org/index.html")
        desktop.commands.run(WAIT_FOR_WINDOW.format("Example Domain"), timeout=180)
        running = [" ".join(each.args) for each in desktop.commands.list()]
        assert not any("xdg-open" in each for each in running), "its timeout would end the browser"
        assert desktop.get_screen_size() == (1024, 768)
        desktop.pause()
        e2b_desktop.Sandbox.connect(desktop.sandbox_id)
        assert desktop.get_window_title(desktop.get_current_window_id()).startswith("Example")


def test_shared_memory_is_half_of_the_memory() -> None:
    with Sandbox.create(image="desktop") as sandbox:
        assert sandbox.exec("df -h --output=size /dev/shm").stdout.split() == ["Size", "1.0G"]
