"""A cluster with the web console, and a browser."""

import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.sync_api import Browser, Page, Request, expect

from tests import needs
from tests.integration.gateway.console.pages import (
    WAIT_MS,
    Gateway,
    Sandbox,
)
from tests.rigs.browser import chromium, run_browser
from tests.rigs.cluster import Cluster
from tests.rigs.fakes.identity_provider import identity_provider, write_login_config

#: The health of the cluster must not depend on this machine's disk, or on what earlier tests left.
_CALM = """
from prism_control.node import findings as it
it._DISK_RATIO_MAX = it._LIMIT_RATIO_MAX = it._GAPS_RATIO_MAX = it._MISSING_S_MAX = 1e6
it._FULL_IN_S_MIN, it._WAIT_S_MAX = 0, 1e6
"""
#: The console shows a node with one slow write as a problem for a minute.
_PATIENT = "from prism_agent.storage import disk_speed; disk_speed._SLOW_S = 600"
expect.set_options(timeout=WAIT_MS)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster that survives the loss of its leader, and uses an identity provider."""
    chromium.check()
    needs.sandboxes.check()
    directory = tmp_path_factory.mktemp("cluster")
    with identity_provider() as provider:
        provider.claims["groups"] = ["platform"]
        config = write_login_config(provider, directory)
        with Cluster(directory, 3, f"--login-config={config}", prelude=_CALM) as made:
            yield made


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agent(cluster: Cluster) -> AsyncIterator[None]:
    """A node for sandboxes."""
    async with cluster.run_agents(names=["test-node"], prelude=_PATIENT):
        yield


@pytest.fixture(scope="module")
def served(cluster: Cluster, agent: None) -> Iterator[Gateway]:
    """The gateway that serves the console."""
    gateway = Gateway(cluster.api)
    yield gateway
    gateway.kill()


@pytest.fixture(scope="module")
def browser(served: Gateway) -> Iterator[Browser]:
    """A browser that can reach only this machine."""
    with run_browser() as made:
        yield made


@pytest.fixture
def page(browser: Browser, served: Gateway, tmp_path: Path) -> Iterator[Page]:
    """The console in a new profile. Checks that it has no errors, and loads nothing from others."""
    context = browser.new_context(base_url=served.url)
    context.set_default_timeout(WAIT_MS)
    context.grant_permissions(["clipboard-read", "clipboard-write"])
    problems: list[str] = []

    def note(request: Request) -> None:
        # Only the sign-in leaves the gateway: it opens the page of the identity provider.
        is_own = request.url.startswith(("data:", served.url))
        if not is_own and not request.is_navigation_request():
            problems.append(f"a request to {request.url}")

    context.on("request", note)
    context.on("weberror", lambda error: problems.append(str(error.error)))
    page = context.new_page()
    yield page
    page.screenshot(path=tmp_path / "last.png")
    context.close()
    assert problems == []


@pytest.fixture
def sandbox(served: Gateway, request: pytest.FixtureRequest) -> Iterator[Sandbox]:
    name = re.sub(r"\W|_", "-", request.node.name)[:30].strip("-")
    made = served.call("POST", "sandboxes", {"name": name, "waitUntil": "WAIT_UNTIL_READY"})
    yield Sandbox(name, made.json["id"])
    served.call("DELETE", f"sandboxes/{name}?force=true")
