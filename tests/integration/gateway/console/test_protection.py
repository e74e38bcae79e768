"""The console says how far the protection of histories lags, and why."""

import re

from playwright.sync_api import Page, expect

from prism_client import Prism
from tests.integration.gateway.console.pages import Gateway, check_accessible, click, row


def test_pages_warn_of_steps_without_a_second_replica(page: Page, served: Gateway) -> None:
    with Prism(served.api) as prism, prism.create(name="web", history="1h") as sandbox:
        page.goto(f"/#/sandboxes/{sandbox.id}")
        expect(page.locator(".problem")).to_contain_text("Protection lags by 1 step")
        sandbox.exec("touch a")
        lag = re.compile(r"lags by 2 steps and \d+ \w+: there is no other node")
        expect(page.locator(".problem")).to_contain_text(lag)
        click(page, "History", "link")
        expect(page.locator("tr.step")).to_have_count(2)
        expect(page.locator(".problem")).to_contain_text(lag)
        check_accessible(page)
        page.goto("/#/histories")
        expect(row(page, "web")).to_contain_text("protection lags")
        page.goto("/")
        for part in (".health.warn", ".card"):
            expect(page.locator(part)).to_contain_text(re.compile(r"lags by \d+.*no other node"))
        expect(page.locator(".findings")).to_contain_text("are not protected")
        check_accessible(page)
