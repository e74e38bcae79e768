"""The console behind the proxies with TLS that deploy/nginx.conf and deploy/haproxy.cfg set up."""

import random
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from prism_daemon_base.caller import Role
from tests.integration.gateway.console.pages import WAIT_MS, click, row, see
from tests.rigs.browser import run_browser
from tests.rigs.cluster import Cluster
from tests.rigs.gateway import GatewayClient, run_gateway
from tests.rigs.proxies import DOMAIN, LoadBalancer
from tests.rigs.tokens import create

URL = f"https://{DOMAIN}"


@pytest.fixture(scope="module")
def token(cluster: Cluster, agent: None) -> str:
    return create(cluster.leader(), "me", Role.OPERATOR)


@pytest.fixture(scope="module")
def gateways(cluster: Cluster, token: str) -> Iterator[list[GatewayClient]]:
    with ExitStack() as stack:
        both = [
            stack.enter_context(run_gateway(cluster.api, f"--domain={DOMAIN}", token=token))
            for _ in range(2)
        ]
        both[0].headers = {"authorization": f"Bearer {token}"}
        yield both


@pytest.fixture(params=["nginx", "haproxy"])
def page(
    request: pytest.FixtureRequest, cluster: Cluster, gateways: list[GatewayClient], tmp_path: Path
) -> Iterator[Page]:
    """A browser for which the domain and its subdomains lead to the proxy."""
    balancer = LoadBalancer(request.param, tmp_path)
    try:
        balancer.start(cluster.nodes, *(each.address for each in gateways))
        with run_browser({DOMAIN: balancer.web, f"*.{DOMAIN}": balancer.web}) as browser:
            # The browser does not know the authority of the test.
            context = browser.new_context(base_url=URL, ignore_https_errors=True)
            context.set_default_timeout(WAIT_MS)
            errors: list[object] = []
            context.on("weberror", lambda error: errors.append(error.error))
            page = context.new_page()
            yield page
            page.screenshot(path=tmp_path / "last.png")
            assert errors == []
    finally:
        balancer.end()


def cookies(page: Page) -> list[tuple[str, str, bool, bool, str]]:
    return [
        (each["name"], each["domain"], each["secure"], each["httpOnly"], each["sameSite"])
        for each in page.context.cookies()
    ]


SESSION = ("__Host-prism-session", DOMAIN, True, True, "Strict")


def test_people_sign_in_and_out(page: Page, token: str) -> None:
    page.goto("/")
    assert page.evaluate("performance.getEntriesByType('navigation')[0].nextHopProtocol") == "h2"
    page.get_by_label("Token").fill(token)
    click(page, "Sign in")
    page.get_by_text("The cluster is healthy").wait_for()
    assert cookies(page) == [SESSION]
    with page.expect_event("load"):
        click(page, "Sign out")
    # The provider is another site, and the other gateway may get the browser's return.
    click(page, "Sign in with Example", "link")
    page.get_by_text("alice@example.org").wait_for()
    assert page.url == f"{URL}/"
    assert cookies(page) == [SESSION]
    with page.expect_event("load"):
        click(page, "Sign out")
    page.get_by_label("Token").wait_for()
    assert cookies(page) == []


def test_updates_terminals_files_and_ports_pass_the_proxy(
    page: Page, gateways: list[GatewayClient], token: str, tmp_path: Path
) -> None:
    rest = gateways[0]
    page.goto("/#/sandboxes")
    page.get_by_label("Token").fill(token)
    click(page, "Sign in")
    page.get_by_text("There are no sandboxes yet").wait_for()
    made = rest.request("POST", "/v1/sandboxes", {"name": "web"}).json
    row(page, "web").filter(has_text="Ready").wait_for()

    click(page, "web", "link")
    click(page, "Files", "link")
    data = random.randbytes(8 * 2**20)  # nginx accepts 1 MiB by default
    (tmp_path / "large").write_bytes(data)
    (tmp_path / "index.html").write_text("<h1>Behind the proxy</h1>")
    page.locator("input[type=file]").set_input_files([tmp_path / "large", tmp_path / "index.html"])
    page.get_by_role("button", name="index.html", exact=True).wait_for()
    assert rest.request("GET", "/v1/sandboxes/web/files?path=/workspace/large").body == data
    page.get_by_label("Actions for large").click()
    with page.expect_download() as download:
        click(page, "Download", "link")
    assert download.value.path().read_bytes() == data

    click(page, "Terminal", "link")
    see(page, "web:")
    page.keyboard.type("python3 -m http.server 8000\n")
    see(page, "Serving HTTP")
    page.screenshot(path=tmp_path / "terminal.png")
    click(page, "Overview", "link")
    page.get_by_label("Port", exact=True).fill("8000")
    with page.context.expect_page() as opened:
        click(page, "Open")
    opened.value.get_by_role("heading", name="Behind the proxy").wait_for()
    host = f"8000-{made['id']}.{DOMAIN}"
    expect(opened.value).to_have_url(f"https://{host}/")
    assert {*cookies(page)} == {SESSION, ("__Host-prism-port", host, True, True, "Lax")}
    page.screenshot(path=tmp_path / "ports.png")
    page.context.clear_cookies(domain=host)
    refused = opened.value.reload()
    assert refused is not None
    assert refused.status == 401
    opened.value.screenshot(path=tmp_path / "refused.png")

    page.goto("/#/sandboxes")
    row(page, "web").wait_for()
    rest.request("DELETE", "/v1/sandboxes/web?force=true")
    page.get_by_text("There are no sandboxes yet").wait_for()
