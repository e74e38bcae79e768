"""The gateway that serves the console, and what a user does on its pages."""

import json
import re
from dataclasses import dataclass
from typing import Any

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Locator, Page

from tests.rigs.gateway import Answer, GatewayClient, start_gateway
from tests.rigs.ports import free_port
from tests.rigs.waiting import wait_for

WAIT_MS = 30_000


class Gateway:
    """A gateway that can end, and start again at the same address."""

    def __init__(self, api: str) -> None:
        self.client = GatewayClient(f"127.0.0.1:{free_port()}")
        self.url = f"http://{self.client.address}"
        self.api = api
        self.start()

    def start(self, token: str = "") -> None:
        self.process = start_gateway(self.client, self.api, token=token)
        wait_for("the gateway", self.client.is_ready)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def call(self, method: str, path: str, body: Any = None) -> Answer:
        """Call the REST API."""
        answer = self.client.request(method, f"/v1/{path}", body)
        assert answer.status == 200, answer.body
        return answer


@dataclass(frozen=True)
class Sandbox:
    name: str
    id: str


def click(page: Page, name: str, role: Any = "button") -> None:
    page.get_by_role(role, name=name, exact=True).click()


def search(page: Page, field: str, text: str) -> None:
    """Submit a text in a field of the page of a run."""
    control = page.get_by_role("textbox", name=field, exact=True)
    control.fill(text)
    control.press("Enter")


def open_terminal(page: Page, sandbox: Sandbox) -> None:
    page.goto(f"/#/sandboxes/{sandbox.id}/terminal")
    see(page, f"{sandbox.name}:")


def see(page: Page, text: str | re.Pattern[str]) -> None:
    """Wait until the screen of the terminal has a text."""
    page.locator(".xterm-rows").filter(has_text=text).wait_for()


def row(page: Page, name: str) -> Locator:
    """Return the row of a table with this link."""
    return page.get_by_role("row").filter(has=page.get_by_role("link", name=name, exact=True))


def check_accessible(page: Page) -> None:
    """Check the page as it is now, in light and in dark colours."""
    page.emulate_media(reduced_motion="reduce")  # a text that fades in has little contrast
    # So has a list while it loads, and a page can load one again at any time.
    page.evaluate("document.styleSheets[0]?.insertRule('[aria-busy] { opacity: 1 !important }')")
    for colours, rules in (("light", {}), ("dark", {"runOnly": ["color-contrast"]})):
        page.emulate_media(color_scheme=colours)  # type: ignore[arg-type]
        found = Axe().run(page, options={"resultTypes": ["violations"], **rules}).response
        serious = [it for it in found["violations"] if it["impact"] in ("serious", "critical")]
        assert serious == [], f"{page.url} in {colours} colours: {json.dumps(serious)}"
