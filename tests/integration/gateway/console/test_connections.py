"""The tab Connections: what was refused, and the button that allows it."""

import re
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from anyio.from_thread import start_blocking_portal
from playwright.sync_api import Page, expect

from tests import needs
from tests.integration.gateway.console.pages import Gateway, check_accessible, click
from tests.rigs.agent.process import running
from tests.rigs.browser import chromium
from tests.rigs.cluster import Cluster
from tests.rigs.fakes.internet import HOST, NAMED, PROBE, PUBLIC, FakeInternet, InternetAgent
from tests.rigs.programs import prismctl
from tests.rigs.waiting import wait_for

pytestmark = [chromium, needs.sandboxes, needs.network_namespaces]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as made:
        yield made


@asynccontextmanager
async def run_node(cluster: Cluster) -> AsyncIterator[None]:
    internet = FakeInternet()
    try:
        await internet.start(cluster.directory)
        control = await internet.bridge(False, cluster.api)
        inside = "127.0.0.1:7117"
        flags = ["--on-exit=delete", "--runtime=namespaces", "--egress", f"--dns-servers={PUBLIC}"]
        flags += [f"--listen={inside}", f"--advertise={await internet.bridge(True, inside)}"]
        async with running(InternetAgent(internet, cluster.directory / "node", control, *flags)):
            yield
    finally:
        await internet.stop()


@pytest.fixture(scope="module")
def agent(cluster: Cluster) -> Iterator[None]:
    """A node in the fake internet. Its bridges to the cluster need a loop that keeps running."""
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(run_node(cluster)):
        cluster.control.wait_for_ready_nodes("test-node")
        yield


def test_allow_lets_a_refused_connection_through(
    page: Page, served: Gateway, tmp_path: Path
) -> None:
    def connect(*targets: str) -> list[str]:
        done = prismctl(served.api, "exec", "trying", "--", "python3", "-c", PROBE, *targets)
        return done.stdout.split()[1::2]

    page.goto("/#/sandboxes")
    click(page, "New sandbox")
    page.get_by_label("Name", exact=True).fill("trying")
    page.get_by_text("More settings").click()
    page.get_by_label("Names on the internet").fill("six.example.org")
    click(page, "Create")
    page.get_by_role("heading", name="trying Ready").wait_for()
    click(page, "Connections", "link")
    page.get_by_text("No connections to other machines").wait_for()
    targets = ("tcp/good.example.org/80", f"tcp/{NAMED}/80")
    assert connect(*targets) == ["name", "refused"]
    page.get_by_role("button", name=f"Allow {NAMED}:80").wait_for()
    page.screenshot(path=tmp_path / "refused.png")
    click(page, "Allow good.example.org")
    click(page, f"Allow {NAMED}:80")
    expect(page.get_by_text("Allowed since then")).to_have_count(2)

    # The server answers with the address of the node. Other ports stay closed.
    wait_for("the connections", lambda: connect(*targets) == [HOST, HOST])
    assert connect(f"tcp/{NAMED}/443") == ["refused"]
    for target in ("good.example.org:80", f"{NAMED}:80"):
        entries = page.get_by_role("row").filter(has_text=target)
        entries.filter(has=page.get_by_text("Allowed", exact=True)).wait_for()
    page.get_by_role("button", name=f"Allow {NAMED}:443").wait_for()


def test_a_refused_connection_has_a_button_only_for_those_who_may_allow_it(
    page: Page, served: Gateway, tmp_path: Path
) -> None:
    spec = {"network": {"mode": "NETWORK_MODE_EGRESS"}}
    body = {"name": "asking", "spec": spec, "waitUntil": "WAIT_UNTIL_READY"}
    tab = f"/#/sandboxes/{served.call('POST', 'sandboxes', body).json['id']}/connections"
    page.goto(tab)
    page.get_by_text("No connections to other machines").wait_for()
    script = "getent hosts example.org.; (: </dev/tcp/203.0.113.5/5432); getent hosts example.net."
    served.call("POST", "sandboxes/asking/execs", {"argv": ["bash", "-c", script]})
    page.get_by_label("Only what was refused").check()
    entry = page.get_by_role("row").filter(has_text=re.compile("^example.orgDNS.*Refused"))
    expect(entry).to_contain_text("Needs --allow-dns example.org")
    page.get_by_text("Needs --allow-dns example.net").wait_for()  # the other attempts have ended
    click(page, "Allow 203.0.113.5:5432")
    click(page, "Allow example.org")
    expect(page.get_by_text("Allowed since then")).to_have_count(2)
    network = served.call("GET", "sandboxes/asking").json["spec"]["network"]
    assert [(it["name"], it["ports"]) for it in network["allowDns"]] == [("example.org", [])]
    assert [(it["cidr"], it["ports"][0]["first"]) for it in network["allow"]] == [
        ("203.0.113.5/32", 5432)
    ]
    page.screenshot(path=tmp_path / "allowed.png")
    check_accessible(page)

    admin = served.call("POST", "tokens", {"name": "me", "role": "ROLE_OPERATOR"}).json["secret"]
    viewer = {"name": "reader", "role": "ROLE_VIEWER"}
    made = served.client.request(
        "POST", "/v1/tokens", viewer, headers={"authorization": f"Bearer {admin}"}
    )
    page.reload()
    page.get_by_label("Token").fill(made.json["secret"])
    click(page, "Sign in")
    page.get_by_text("Needs --allow-dns example.net").wait_for()
    expect(page.get_by_role("button", name="Allow")).to_have_count(0)
