"""The tab Connections: what was refused, and the button that allows it."""

import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest_asyncio
from playwright.sync_api import Page, expect

from tests.integration.gateway.console.pages import Gateway, check_accessible, click
from tests.rigs.cluster import Cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agent(cluster: Cluster) -> AsyncIterator[None]:
    """A node that offers networks. The test allows a destination only after its last attempt."""
    async with cluster.run_agents("--egress", "--dns-servers=127.0.0.1", names=["test-node"]):
        yield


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
