"""People log in at npm's `oidc-provider`, a certified implementation of OpenID Connect."""

import html
import json
import re
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode, urljoin

import pytest
from playwright.sync_api import Page
from prism.access.v1 import access_pb2

from prism_daemon_base.caller import Role
from tests.integration.gateway.console.pages import WAIT_MS, click
from tests.rigs.browser import run_browser
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.gateway import run_gateway
from tests.rigs.programs import environment, run_prismctl
from tests.rigs.proxies import DOMAIN, LoadBalancer
from tests.rigs.tokens import bearer, create, failure
from tests.rigs.waiting import WAIT_S

#: HTTP Basic needs an encoding for these characters (RFC 6749, section 2.3.1).
_SECRET = "50% a+b:c/d~="
_FORM = re.compile(r'<form\b[^>]*\baction="([^"]*)"[^>]*>(.*?)</form>', re.S)
_HIDDEN = re.compile(r'<input type="hidden" name="(\w+)" value="([^"]*)"')


class Browser:
    """Opens pages with cookies, and submits their forms as Alice. It loads nothing else."""

    def __init__(self) -> None:
        handlers = (urllib.request.HTTPCookieProcessor(), urllib.request.ProxyHandler({}))
        self._opener = urllib.request.build_opener(*handlers)

    def open(self, url: str, form: dict[str, str] | None = None) -> str:
        """Follow the redirects from a URL, and return the page."""
        data = None if form is None else urlencode(form).encode()
        with self._opener.open(url, data, WAIT_S) as response:
            self._url = response.url
            return response.read().decode()

    def log_in(self, url: str, *, agrees: bool = True) -> None:
        """Go through the provider's pages."""
        page = self.open(url)
        while form := _FORM.search(page):
            fields = {name: html.unescape(value) for name, value in _HIDDEN.findall(form[2])}
            action = urljoin(self._url, html.unescape(form[1]))
            if fields.get("prompt") == "consent" and not agrees:
                self.open(f"{action}/abort")
                return
            page = self.open(action, fields | {"login": "alice", "password": "any"})


@dataclass
class Company:
    """A cluster and its identity provider."""

    node: ControlNode
    operator: str
    folder: Path

    @property
    def api(self) -> str:
        return self.node.api

    def set_groups(self, *groups: str) -> None:
        (self.folder / "groups.json").write_text(json.dumps(groups))

    def log_in(self, way: str, person: Callable[[str], None]) -> str:
        """Run `prismctl login`, let a person open its URL, and return its last output."""
        command = (sys.executable, "-m", "prism_cli", "login", "--with", way, "--api", self.api)
        variables = environment() | {"BROWSER": "true"}
        with subprocess.Popen(command, env=variables, stderr=subprocess.PIPE, text=True) as process:
            try:
                lines = []
                for line in process.stderr:
                    lines.append(line)
                    if url := re.search(r"http://127\.0\.0\.1:\S+", line):
                        person(url[0])
                        return process.stderr.read()
                pytest.fail("".join(lines))
            finally:
                process.kill()

    def renew(self) -> str:
        """Run a command when the renewal is due, and return the token that is stored after it."""
        path = self.folder / "prism/credentials.json"
        stored = json.loads(path.read_text())
        key = f"renewal {self.api}"
        stored[key] = json.dumps(json.loads(stored[key]) | {"expire_s": 1})
        path.write_text(json.dumps(stored))
        run_prismctl("sandbox", "ls", PRISM_API=self.api)
        return json.loads(path.read_text())[self.api]

    def caller(self) -> str:
        return run_prismctl("whoami", PRISM_API=self.api).stdout


@pytest.fixture(params=["client_secret_basic", "client_secret_post", "none"])
def company(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Company]:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    program = Path(__file__).with_name("provider.mjs")
    command = ("node", program, request.param, _SECRET, tmp_path / "groups.json")
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as provider:
        issuer = next((line.strip() for line in provider.stdout if line.startswith("http")), "")
        assert issuer, "the provider does not start: `make logins` installs it"
        (tmp_path / "secret").write_text(_SECRET)
        (tmp_path / "login.toml").write_text(
            f"""
            name = "Example"
            issuer = "{issuer}"
            client-id = "prism"
            {"" if request.param == "none" else 'client-secret-file = "secret"'}
            scopes = ["openid", "email", "profile", "offline_access"]
            prompt = "consent"
            operators = ["platform"]
            [projects.ml]
            users = ["ml"]
            [projects.web]
            viewers = ["web"]
            """
        )
        with Cluster(tmp_path, 1, f"--login-config={tmp_path / 'login.toml'}") as cluster:
            (node,) = cluster.nodes
            made = Company(node, create(node, "first", Role.OPERATOR), tmp_path)
            for name in ("ml", "web"):
                node.call("CreateProject", bearer(made.operator), name=name)
            made.set_groups("ml")
            yield made


@pytest.mark.parametrize("way", ["browser", "code"])
def test_a_login_is_renewed_with_the_current_groups(company: Company, way: str) -> None:
    printed = company.log_in(way, Browser().log_in)
    assert "Logged in as alice@example.org, user of project ml." in printed
    first = company.renew()
    assert "operator" not in company.caller()
    # The provider accepts each refresh token only once.
    company.set_groups("platform")
    second = company.renew()
    assert second != first
    assert "operator" in company.caller()
    company.set_groups()
    assert company.renew() == second


@pytest.mark.parametrize("company", ["client_secret_post"], indirect=True)
@pytest.mark.parametrize("way", ["browser", "code"])
def test_a_person_can_refuse(company: Company, way: str) -> None:
    printed = company.log_in(way, lambda url: Browser().log_in(url, agrees=False))
    assert "Example refuses the login: End-User aborted" in printed


@pytest.fixture
def page(company: Company, tmp_path: Path) -> Iterator[Page]:
    """Chromium, for which the console is behind nginx with TLS. The provider is another site."""
    balancer = LoadBalancer("nginx", tmp_path)
    token = company.operator
    with ExitStack() as stack:
        gateways = [stack.enter_context(run_gateway(company.api, token=token)) for _ in range(2)]
        stack.callback(balancer.end)
        balancer.start([company.node] * 3, *(each.address for each in gateways))
        browser = stack.enter_context(run_browser({DOMAIN: balancer.web}))
        page = browser.new_page(base_url=f"https://{DOMAIN}", ignore_https_errors=True)
        page.set_default_timeout(WAIT_MS)
        yield page
        page.screenshot(path=tmp_path / "last.png")


def enter_password(page: Page) -> None:
    click(page, "Sign in with Example", "link")
    page.get_by_placeholder("Enter any login").fill("alice")
    page.get_by_placeholder("and password").fill("any")
    click(page, "Sign-in")
    page.get_by_role("heading", name="Authorize").wait_for()


@pytest.mark.parametrize("company", ["client_secret_basic"], indirect=True)
def test_a_person_signs_in_to_the_console_and_out(company: Company, page: Page) -> None:
    page.goto("/")
    enter_password(page)
    click(page, "Continue")
    page.get_by_text("alice@example.org in ml").wait_for()
    page.get_by_text("No node runs sandboxes yet").wait_for()
    page.screenshot(path=company.folder / "signed-in.png")
    (cookie,) = page.context.cookies(page.url)
    caller = company.node.call("GetCaller", bearer(cookie["value"]))
    assert caller.name == "alice@example.org"
    assert caller.role == access_pb2.ROLE_USER
    click(page, "Sign out")
    page.get_by_role("link", name="Sign in with Example").wait_for()
    assert failure(company.node, cookie["value"]) == "UNAUTHENTICATED"


@pytest.mark.parametrize("company", ["client_secret_basic"], indirect=True)
def test_a_link_keeps_its_page_and_its_project(company: Company, page: Page) -> None:
    company.set_groups("ml", "web")
    page.goto("/#/volumes?project=web")
    enter_password(page)
    click(page, "Continue")
    page.get_by_text("alice@example.org in web").wait_for()
    page.get_by_role("heading", name="Volumes", exact=True).wait_for()


@pytest.mark.parametrize("company", ["client_secret_basic"], indirect=True)
def test_the_console_says_why_a_sign_in_fails(company: Company, page: Page) -> None:
    page.goto("/")
    enter_password(page)
    click(page, "[ Cancel ]", "link")
    page.get_by_role("alert").filter(has_text="End-User aborted").wait_for()
    page.screenshot(path=company.folder / "aborted.png")
    company.set_groups("sales")
    click(page, "Try again", "link")
    click(page, "Sign in with Example", "link")
    click(page, "Continue")
    page.get_by_role("alert").filter(has_text="alice@example.org").wait_for()
    page.screenshot(path=company.folder / "no-role.png")
    company.set_groups("ml")
    click(page, "Try again", "link")
    click(page, "Sign in with Example", "link")
    click(page, "Continue")
    page.get_by_text("alice@example.org in ml").wait_for()
