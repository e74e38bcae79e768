"""One gateway in the region east serves the sandboxes of the region west, which has the node."""

import asyncio
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
from playwright.sync_api import Page
from prism.access.v1 import access_pb2, access_pb2_grpc

from prism_cli.ssh.hosts import is_region
from prism_cli.terminal.errors import CliError
from prism_client import IncompleteListError, Prism
from prism_client.config import load_config
from prism_daemon_base import tickets, tokens
from tests import needs
from tests.integration.gateway.console.pages import WAIT_MS, check_accessible, click, row, see
from tests.rigs import programs
from tests.rigs.browser import chromium, run_browser
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.gateway import Answer, E2BSandbox, GatewayClient, run_gateway
from tests.rigs.waiting import WAIT_S, wait_for


@dataclass
class Regions:
    """The two regions. Each has created one token, and both tokens are called root."""

    east: ControlNode
    west: ControlNode
    gateway: GatewayClient
    east_token: str
    west_token: str

    def ask(self, method: str, path: str, body: Any = None, token: str = "", **more: str) -> Answer:
        headers = {"Authorization": f"Bearer {token or self.east_token}", **more}
        return self.gateway.request(method, path, body, headers)

    def call(self, method: str, path: str, body: Any = None, token: str = "", **more: str) -> Any:
        answer = self.ask(method, path, body, token, **more)
        assert answer.status < 300, answer.body
        return answer.body and answer.json

    def command(self, *arguments: str) -> dict[str, Any]:
        """Return the arguments of `subprocess` for prismctl."""
        environment = {**programs.environment(), "PRISM_TOKEN": self.east_token}
        argv = [sys.executable, "-m", "prism_cli", f"--api={self.east.api}", *arguments]
        return {"args": argv, "env": environment, "text": True}


def first_token(node: ControlNode) -> str:
    request = access_pb2.CreateTokenRequest(name="root", role=access_pb2.ROLE_OPERATOR)
    stub = access_pb2_grpc.AccessServiceStub(node.channel)
    return stub.CreateToken(request, timeout=WAIT_S).secret


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def regions(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Regions]:
    needs.sandboxes.check()
    root = tmp_path_factory.mktemp("regions")
    async with Cluster(root / "east") as one, Cluster(root / "west", agents=["one"]) as other:
        east = one.control
        west = other.control
        secrets = first_token(east), first_token(west)
        with run_gateway(east.api, token=secrets[0]) as gateway:
            made = Regions(east, west, gateway, *secrets)
            join = {"name": "west", "apiAddresses": [west.api], "token": secrets[1]}
            made.call("POST", "/v1/regions", {**join, "here": "east"})
            wait_for(
                "the token in west",
                lambda: made.ask("GET", "/v1/nodes?prism-region=west").json.get("nodes"),
            )
            made.call(
                "POST", "/v1/sandboxes", {"name": "west/web", "waitUntil": "WAIT_UNTIL_READY"}
            )
            yield made


def test_tickets_of_all_tokens_open_ports_and_both_regions_check_them(regions: Regions) -> None:
    with Prism(regions.east.api, token=regions.east_token) as prism:
        sandbox = prism.connect("west/web")
        sandbox.start_exec("python3 -m http.server 80").disconnect()

    def get(ticket: str) -> int:
        return regions.gateway.request("GET", f"/ports/{sandbox.id}/80/~{ticket}/").status

    for token, name in ((regions.east_token, "west%2Fweb"), (regions.west_token, sandbox.id)):
        text = regions.call("POST", f"/v1/sandboxes/{name}/ports/80:createTicket", {}, token)[
            "ticket"
        ]
        wait_for("the server", lambda: get(text) == 200)  # noqa: B023
    metrics = regions.gateway.request("GET", "/metrics").body.decode()
    assert 'way="control"' in metrics
    assert not re.search(r'way="direct"} [1-9]', metrics)
    ticket = tickets.parse(text)
    assert ticket is not None
    # Each region has the digest. Only west has the key.
    # It refuses while east still sends, which must not look like a broken connection.
    assert {get(ticket.sign(tokens.digest(token), b"another key")) for _ in range(30)} == {401}
    assert get(ticket.sign(tokens.digest(regions.east_token), b"")) == 401


def test_e2b_follows_a_sandbox_that_the_cluster_has_placed_elsewhere(regions: Regions) -> None:
    def call(method: str, path: str, body: Any = None) -> Any:
        return regions.call(method, f"/e2b{path}", body, regions.west_token)

    def create(**fields: Any) -> E2BSandbox:
        made = call("POST", "/v2/sandboxes", fields)
        return E2BSandbox(regions.gateway, made["sandboxID"], made["envdAccessToken"])

    def has_room() -> bool:
        return int(regions.call("GET", "/v1/regions")["regions"][1].get("nodes", 0)) > 0

    wait_for("the summary of west", has_room)
    sandbox = create(metadata={"prism-region": "any"}, autoPause=True)
    path = f"/sandboxes/{sandbox.id}"
    assert sandbox.run("echo kept | tee a.txt") == (0, "kept\n")
    # On a busy machine, west can be too slow for one question to all regions.
    [listed] = wait_for("the list", lambda: call("GET", "/v2/sandboxes"))
    assert listed["sandboxID"] == sandbox.id
    snapshot = call("POST", f"{path}/snapshots", {})["snapshotID"]
    copy = create(templateID=snapshot, metadata={"prism-region": "west"})
    assert copy.run("cat a.txt") == (0, "kept\n")
    elsewhere = {"templateID": snapshot, "metadata": {"prism-region": "east"}}
    wait_for(
        "the refusal",
        lambda: b"only in the region west" in regions.ask("POST", "/e2b/sandboxes", elsewhere).body,
    )
    # West has no gateway that could pause it.
    call("POST", f"{path}/timeout", {"timeout": 0})
    wait_for("the pause", lambda: call("GET", path)["state"] == "paused")
    for each in (sandbox, copy):
        call("DELETE", f"/sandboxes/{each.id}")


def test_ssh_does_not_guess_between_a_project_and_a_region(regions: Regions) -> None:
    config = load_config(regions.east.api, token=regions.east_token)
    regions.call("POST", "/v1/projects", {"name": "east"})
    assert asyncio.run(is_region(config, "web", "west"))
    assert not asyncio.run(is_region(config, "web", "team"))
    with pytest.raises(CliError, match="east is a project and a region"):
        asyncio.run(is_region(config, "web", "east"))


@contextmanager
def console(regions: Regions) -> Iterator[Page]:
    with run_browser({"*.localhost": "127.0.0.1"}) as browser:
        page = browser.new_context(base_url=f"http://{regions.gateway.address}").new_page()
        page.context.set_default_timeout(WAIT_MS)
        page.goto("/#/sandboxes?regions=all")
        page.get_by_label("Token").fill(regions.east_token)
        page.keyboard.press("Enter")
        yield page


@contextmanager
def watching(regions: Regions, output: Path, *arguments: str) -> Iterator[None]:
    with output.open("w") as file:
        process = subprocess.Popen(
            **regions.command(*arguments, "--all-regions", "--watch"), stdout=file, stderr=file
        )
    try:
        yield
    finally:
        process.terminate()
        process.wait()


def has_problems(prism: Prism) -> list[bool]:
    return [bool(each.problem) for each in prism.regions()]


@chromium
def test_lists_go_on_while_a_region_hangs_and_say_so(regions: Regions, tmp_path: Path) -> None:
    listed = tmp_path / "ls"
    measured = tmp_path / "top"

    def wait_for_text(path: Path, text: str) -> None:
        wait_for(text, lambda: text in path.read_text())

    with (
        watching(regions, listed, "ls"),
        watching(regions, measured, "sandbox", "top", "--every=0.2s"),
        console(regions) as page,
        Prism(regions.east.api, token=regions.east_token) as prism,
    ):
        click(page, "web", "link")
        click(page, "Terminal", "link")
        see(page, "web:")
        assert urlsplit(page.url).fragment.endswith("/terminal?region=west")
        page.goto("/#/sandboxes?regions=all")
        page.get_by_label("Select web").wait_for()
        wait_for_text(listed, "west/web")
        wait_for_text(measured, "west/web")
        regions.west.signal(signal.SIGSTOP)
        try:
            regions.call("POST", "/v1/sandboxes", {"name": "api", "waitForNode": True})
            wait_for_text(listed, "east/api")
            with pytest.raises(IncompleteListError, match="region west") as raised:
                prism.sandboxes(all_regions=True)
            found = raised.value.result
            assert [(each.region, each.name) for each in found] == [("east", "api")]
            wait_for_text(listed, "region west has not answered since")
            wait_for_text(measured, "last known state")
            # The commands can give up on west before east does.
            wait_for("the problem", lambda: has_problems(prism) == [False, True])
            for words in (["ls"], ["sandbox", "top"]):
                command = regions.command(*words, "--all-regions")
                done = subprocess.run(**command, capture_output=True, check=False)
                assert done.returncode == 1
                assert "the list is incomplete: it lacks west" in str(done.stderr)
            assert regions.ask("GET", "/e2b/sandboxes").headers["prism-silent-regions"] == "west"
            page.get_by_text("The region west has not answered since").wait_for()
            for name in ("api", "web"):
                page.get_by_role("link", name=name, exact=True).wait_for()
        finally:
            regions.west.signal(signal.SIGCONT)
        # After a long silence, east refuses calls to west until it has connected again.
        wait_for("the contact", lambda: has_problems(prism) == [False, False])
        regions.call("POST", "/v1/sandboxes", {"name": "west/later"})
        wait_for_text(listed, "west/later")
        assert "region west answers again" in listed.read_text()
        page.get_by_role("link", name="later", exact=True).wait_for()


@chromium
def test_console_works_in_the_chosen_region(regions: Regions, tmp_path: Path) -> None:
    def names(kind: str, region: str) -> list[str]:
        listed = regions.call("GET", f"/v1/{kind}?prism-region={region}")
        return [each["name"] for each in listed.get(kind, [])]

    with console(regions) as page:
        click(page, "Cluster", "link")
        row(page, "east").filter(has_text="Here").wait_for()
        row(page, "west").filter(has_text="Answers in").wait_for()
        page.get_by_text("No node runs sandboxes yet").wait_for()
        page.screenshot(path=tmp_path / "regions.png")
        check_accessible(page)
        click(page, "Sandboxes in west", "link")
        row(page, "web").wait_for()
        click(page, "New sandbox")
        page.get_by_label("Name", exact=True).fill("far")
        click(page, "Create")
        page.get_by_role("heading", name="far Ready").wait_for()
        assert "far" in names("sandboxes", "west")
        assert "far" not in names("sandboxes", "east")

        click(page, "Files", "link")
        upload = {"name": "index.html", "mimeType": "text/html", "buffer": b"<h1>From west</h1>"}
        page.locator("input[type=file]").set_input_files([upload])  # type: ignore[list-item]
        page.get_by_role("button", name="index.html", exact=True).wait_for()
        click(page, "Terminal", "link")
        see(page, "far:")
        page.keyboard.type("python3 -m http.server 8000\n")
        see(page, "Serving HTTP")
        click(page, "Overview", "link")
        page.get_by_label("Port", exact=True).fill("8000")
        with page.context.expect_page() as opened:
            click(page, "Open")
        opened.value.get_by_role("heading", name="From west").wait_for()
        page.screenshot(path=tmp_path / "far.png")

        click(page, "Secrets", "link")
        click(page, "New secret")
        page.get_by_label("Name", exact=True).fill("OF_WEST")
        page.get_by_label("Value").fill("value")
        page.keyboard.press("Enter")
        secret = page.get_by_role("row").filter(has_text="OF_WEST")
        secret.wait_for()
        assert names("secrets", "west") == ["OF_WEST"]
        page.get_by_label("Region", exact=True).select_option("east")
        page.get_by_text("There are no secrets yet").wait_for()
        page.go_back()
        secret.wait_for()

        # The page is that of east, and each row acts in the region of its list.
        page.goto("/#/sandboxes?regions=all")
        page.get_by_label("Actions for far").click()
        click(page, "Stop")
        row(page, "far").filter(has_text="Stopped").wait_for()
        assert regions.call("GET", "/v1/sandboxes/west%2Ffar")["state"] == "SANDBOX_STATE_STOPPED"
        regions.call("POST", "/v1/sandboxes", {"name": "near", "waitForNode": True})
        page.get_by_label("Select near").check()
        page.get_by_label("Select far").check()
        page.screenshot(path=tmp_path / "all.png")
        click(page, "Delete 2…")
        click(page, "Delete")
        for name, region in (("near", "east"), ("far", "west")):
            row(page, name).wait_for(state="detached")
            assert name not in names("sandboxes", region)
