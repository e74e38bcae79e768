"""The pages of histories in a real browser (docs/console.md)."""

import base64
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest
from playwright.sync_api import Locator, Page, Route, expect

from prism_client import Prism
from tests.integration.gateway.console.pages import (
    Gateway,
    check_accessible,
    click,
    row,
    search,
    see,
)
from tests.rigs.programs import run_prismctl
from tests.rigs.waiting import wait_for

HOSTILE = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def prism(served: Gateway) -> Iterator[Prism]:
    with Prism(served.api) as client:
        yield client


def step(page: Page, text: str) -> Locator:
    """Return the row of the step with a text."""
    return page.locator("tr.step").filter(has_text=text)


def export(page: Page) -> list[dict[str, Any]]:
    with page.expect_download() as download:
        click(page, "Export JSON Lines")
    return [*map(json.loads, Path(download.value.path()).read_bytes().splitlines())]


def test_step_that_broke_a_file_is_found_and_a_shell_opens_before_it(
    page: Page, served: Gateway, prism: Prism
) -> None:
    for name in ("good", "bad", "fine"):
        with prism.create(
            name=name, history="1d", on_node_loss="restore", labels={"run": "7"}, env={"A": "kept"}
        ) as sandbox:
            sandbox.exec("echo whole > plan.txt")
            if name == "bad":  # a list shows only some paths of a step
                sandbox.exec("touch $(seq 150); echo broken > plan.t''xt")
            sandbox.exec("grep whole plan.txt")
    page.goto("/")
    click(page, "Histories", "link")
    click(page, "run=7", "link")
    page.get_by_text("These episodes have no score").wait_for()
    search(page, "Search the steps", "plan.txt")
    page.get_by_text("Searched 3, found in 3 episodes").wait_for()
    search(page, "Filter", "last_exit_code != 0")
    page.get_by_label("Only in changed paths").check()
    expect(page.locator("tr.step")).to_have_count(2)
    step(page, "broken").click()
    expect(page.locator(".changes pre")).to_contain_text("-whole\n+broken")
    check_accessible(page)
    # The lines are those of prismctl.
    lines = run_prismctl("history", "export", "bad", PRISM_API=served.api).stdout.splitlines()
    assert len(lines) == 5
    assert export(page) == [json.loads(it) for it in lines]

    click(page, "Shell before this step")
    see(page, "bad-step-1-")
    page.keyboard.type("echo $A-$(cat plan.txt)\n")
    see(page, "kept-whole")
    copy = page.url.split("/")[-2]
    spec = served.call("GET", f"sandboxes/{copy}").json["spec"]
    assert spec["ttl"] == "3600s"
    assert spec["labels"] == {}
    assert spec.get("history") is None
    assert spec.get("onNodeLoss") != "ON_NODE_LOSS_RESTORE"
    expect(page.get_by_role("link", name="History", exact=True)).to_have_count(0)
    served.call("DELETE", f"sandboxes/{copy}?force=true")


def test_timeline_of_a_live_sandbox_shows_hostile_texts_as_text(page: Page, prism: Prism) -> None:
    with prism.create(history="1d") as sandbox:
        sandbox.exec(rf"printf '\033[31m{HOSTILE}\342\200\256' | tee '{HOSTILE}'; printf '\377'")
        page.goto(f"/#/sandboxes/{sandbox.id}")
        click(page, "History", "link")
        step(page, "printf").click()
        page.reload()  # the address names the step
        expect(page.locator("pre.text").last).to_have_text(f"{HOSTILE}\\u202e\ufffd")
        expect(page.locator(".changes pre")).to_contain_text(f"+\\u001b[31m{HOSTILE}\\u202e")
        assert page.locator("main img").count() == 0
        check_accessible(page)
        sandbox.exec(f"echo {'x' * 5000}; exit 3")
        click(page, "Load new steps")
        step(page, "Exit 3").click()
        expect(page.locator("pre.text").last).to_have_text("x" * 5000)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        assert export(page)[2]["output"] == "x" * 5000 + "\n"


class LargeRun:
    """Answers for a run of 10,000 sandboxes, whose first one has 1,000 steps."""

    def __init__(self, page: Page) -> None:
        self.histories = [
            {
                "sandboxId": f"sb-{number}",
                "sandboxName": f"rollout-{number}",
                "commands": 999,
                "labels": {"run": "big"},
                "createTime": "2030-01-01T00:00:00Z",
                "expireTime": "2100-01-01T00:00:00Z",
            }
            for number in range(10_000)
        ]
        self.steps: dict[int, dict[str, Any]] = {
            number: {
                "number": number,
                "kind": "STEP_KIND_COMMAND",
                "exit": {"usage": {"peakMemoryBytes": number << 20}},
                "argv": ["make", f"part-{number}"],
                "startTime": "2030-01-01T00:00:00Z",
                "endTime": f"2030-01-01T00:00:{number % 60:02}Z",
                "output": base64.b64encode(b"made %d" % number).decode(),
            }
            for number in range(1003)
            if number not in (5, 7, 9)
        }
        self.steps[2]["gap"] = "the quota is full"
        self.steps[3]["overlaps"] = True
        back = "went back to step 4, because its node was lost"
        self.steps[8] = {"number": 8, "kind": "STEP_KIND_START", "message": back}
        self.steps[8]["reason"] = "SANDBOX_RESTORED"
        #: The number of histories and steps that the page has got.
        self.sent = 0
        self.warning = ""
        #: Searches get no answer while this is a list.
        self.held: list[Route] | None = None
        page.route(re.compile("/v1/histories"), lambda route: self.answer(route))

    def answer(self, route: Route) -> None:
        url = urlsplit(route.request.url)
        query = dict(parse_qsl(url.query))
        if "search" in query and self.held is not None:
            self.held.append(route)
        elif url.path.endswith(":summarize"):
            route.fulfill(json={"total": {"histories": 10000}})
        elif url.path == "/v1/histories":
            wants_gaps = "gaps" in query.get("filter", "")
            found = self.histories[2499::2500] if wants_gaps else self.histories
            about = {"totalSize": len(found), "warning": self.warning}
            route.fulfill(json=self._page("histories", found, query) | about)
        elif url.path.endswith("/sb-2499/steps"):
            route.fulfill(status=404, json={"error": {"message": "its node is away"}})
        elif url.path.endswith("/steps"):
            first = int(query.get("firstStep", 0))
            text = query.get("search", "")
            steps = [it for key, it in self.steps.items() if key >= first and text in str(it)]
            route.fulfill(json=self._page("steps", steps, query))
        else:
            route.fulfill(json=self.histories[0])

    def _page(self, name: str, items: list[Any], query: dict[str, str]) -> dict[str, Any]:
        begin = int(query.get("pageToken", 0))
        end = min(begin + int(query.get("pageSize", 50)), len(items))
        self.sent += end - begin
        return {name: items[begin:end], "nextPageToken": str(end) if end < len(items) else ""}


def test_large_run_is_read_in_pages_and_searched_with_few_requests_at_once(page: Page) -> None:
    run = LargeRun(page)
    page.goto("/#/histories?label=run%3Dbig")
    row(page, "rollout-49").wait_for()
    assert run.sent < 100
    click(page, "Next")
    row(page, "rollout-99").wait_for()
    click(page, "Previous")
    row(page, "rollout-49").wait_for()
    run.held = held = []
    search(page, "Search the steps", "part-777")
    page.get_by_text("Searched 0 of 10,000").wait_for()
    # Playwright notices requests only during its calls.
    wait_for("four requests", lambda: page.title() and len(held) >= 4)
    click(page, "Stop")
    page.get_by_text("The search has stopped").wait_for()
    assert len(held) == 4
    run.held = None
    search(page, "Filter", "gaps > 0")
    page.get_by_text("Searched 4, found in 3 episodes").wait_for()
    page.get_by_text("searched completely. rollout-2499: its node is away").wait_for()
    search(page, "Filter", "")
    page.get_by_text("The search is incomplete").wait_for()


def test_lists_searches_and_exports_are_complete_or_say_that_they_are_not(page: Page) -> None:
    run = LargeRun(page)
    run.steps.clear()
    page.goto("/#/histories?label=run%3Dbig&search=nothing")
    page.get_by_text("The search is incomplete").wait_for(timeout=120_000)
    page.get_by_text("Searched 1,000 of 10,000").wait_for()
    click(page, "Export JSON Lines")
    page.get_by_text("The console exports up to 1,000 episodes").wait_for()
    run.histories = run.histories[:2]
    run.warning = "a node is away"
    page.reload()
    page.get_by_text("The results may be incomplete: a node is away").wait_for()
    page.get_by_text("The search may have missed episodes: a node is away").wait_for()
    with page.expect_download() as download:
        click(page, "Export JSON Lines")
    assert download.value.suggested_filename == "run-big-incomplete.jsonl"


def test_long_timeline_shows_gaps_overlaps_recoveries_and_missing_steps(page: Page) -> None:
    LargeRun(page)
    page.goto("/#/histories/sb-0?step=900")
    expect(page.get_by_text("made 900")).to_be_in_viewport()
    expect(page.locator("tr.step")).to_have_count(1000)
    expect(page.locator(".missing")).to_contain_text(["Step 5 is missing", "Step 9 is missing"])
    expect(page.locator(".skipped")).to_contain_text("A recovery skips numbers")
    expect(step(page, "Recovery")).to_contain_text("went back to step 4")
    expect(step(page, "overlaps")).to_contain_text("part-3")
    step(page, "gap").click()
    page.get_by_text("were not saved: the quota is full").wait_for()
    page.locator(".chart .column").last.click()
    expect(page.get_by_text("made 1002")).to_be_in_viewport()
    page.get_by_label("Search the steps").fill("part-77")
    expect(page.locator("tr.step")).to_have_count(11)
    expect(page.locator(".missing")).to_have_count(0)


def test_copy_for_a_shell_cannot_change_what_the_run_shares(page: Page, served: Gateway) -> None:
    LargeRun(page).steps[1]["snapshot"] = "sb-0-step-1"
    rules = {"mode": "NETWORK_MODE_EGRESS", "allowDns": [{"name": "example.org"}]}
    original = {
        "network": rules | {"private": {"name": "run"}},
        "volumes": [{"name": "results", "path": "/results"}],
        "nodeSelector": {"prism/node": "gone", "pool": "none"},
        "downloads": "record:run",
        "startCommand": {},
    }
    page.route("**/v1/snapshots/*", lambda route: route.fulfill(json={"spec": original}))
    page.goto("/#/histories/sb-0?step=1")
    click(page, "Shell after this step")
    page.wait_for_url("**/terminal")
    path = f"sandboxes/{page.url.split('/')[-2]}"
    spec = served.call("GET", path).json["spec"]
    served.call("DELETE", f"{path}?force=true")
    network = spec.pop("network")
    assert network["mode"] == rules["mode"]
    assert network.get("private") is None
    assert [each["name"] for each in network["allowDns"]] == ["example.org"]
    assert {key: spec[key] for key in original if key in spec} == {
        "volumes": [],
        "nodeSelector": {"pool": "none"},
        "downloads": "cache",
    }
