"""Finds and starts Chromium."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, sync_playwright

from tests import needs

CHROMIUM = os.environ.get("CHROMIUM") or next(
    filter(None, map(shutil.which, ("chromium-headless-shell", "chromium", "google-chrome"))), None
)
#: Ubuntu has it only as a snap.
chromium = needs.Need("Chromium", lambda: CHROMIUM, "CHROMIUM=/path/to/chrome make test")


@contextmanager
def run_browser(addresses: dict[str, str] | None = None) -> Iterator[Browser]:
    """Run a browser that can reach only this machine.

    Args:
        addresses: Loopback addresses, which can have a port, for names such as `*.example.org`.
    """
    chromium.check()
    rules = [f"MAP {name} {address}" for name, address in (addresses or {}).items()]
    rules += ["MAP * ~NOTFOUND", "EXCLUDE 127.0.0.1", "EXCLUDE localhost"]
    flags = ["--no-sandbox", "--disable-background-networking", "--no-proxy-server"]
    flags.append(f"--host-resolver-rules={', '.join(rules)}")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=flags)
        try:
            yield browser
        finally:
            browser.close()
