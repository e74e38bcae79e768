"""Playwright on this machine drives a Chromium in a sandbox.

Prints:
    Example Domain
"""

from playwright.sync_api import sync_playwright

from prism_client import Sandbox

with (
    Sandbox.create(image="desktop", allow_dns=["example.org"]) as sandbox,
    sandbox.start_exec("chromium --headless --remote-debugging-port=9222"),
    sandbox.forward(9222, wait="2m") as address,
    sync_playwright() as playwright,
):
    page = playwright.chromium.connect_over_cdp(f"http://{address}").new_page()
    page.goto("http://example.org/index.html")
    page.screenshot(path="page.png")
    print(page.title())
