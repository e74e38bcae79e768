"""The page of a run, and the scores and relatives of an episode (docs/console.md)."""

import re
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Page, Route, expect

import prism_gateway
from prism_client import Prism
from prism_contract.names import GENERATED_PATHS
from tests.integration.gateway.console.pages import Gateway, check_accessible, click, row, search
from tests.rigs.waiting import wait_for

RUN = "/#/histories?label=run%3D7"
HOSTILE = '<img src=x> " OR \\ ?&#'
#: The task, reward and command of each episode.
EPISODES = {
    "solved": ("HumanEval/0", 1, "touch main.py; grep nothing main.py"),
    "wrong": ("HumanEval/0", -1, "touch main.py"),
    "cheat": (HOSTILE, 0.75, "mkdir tests; touch main.py tests/conftest.py"),
}


@pytest.fixture(scope="module", autouse=True)
def episodes(served: Gateway) -> None:
    with Prism(served.api) as prism:
        for name, (task, reward, command) in EPISODES.items():
            with prism.create(name=name, history="1d", labels={"run": "7"}) as sandbox:
                sandbox.exec(command)
            metadata = {"task": task, "model": f"m{len(name)}"}
            notes = {"scores": {"reward": reward, "turns": 20}, "metadata": metadata}
            served.call("POST", f"histories/{sandbox.id}:annotate", notes)

    def are_finished() -> bool:
        paths = served.call("GET", "histories:summarize").json["paths"]
        return any(each["statistics"]["histories"] == len(EPISODES) for each in paths)

    wait_for("the changed paths", are_finished)


def expect_episodes(page: Page, *names: str) -> None:
    links = page.locator("[aria-busy=false] .episodes td:first-child > a")
    expect(links).to_have_text(list(names))


def record_queries(page: Page) -> list[str]:
    """Return a list that gets the path of each request for histories."""
    paths: list[str] = []

    def record(route: Route) -> None:
        paths.append(urlsplit(route.request.url).path)
        route.fallback()

    page.route(re.compile("/v1/histories"), record)
    return paths


def test_run_needs_two_requests_and_no_episode_is_red_for_its_exit_status(page: Page) -> None:
    queries = record_queries(page)
    page.clock.install()
    page.goto(RUN)
    expect_episodes(page, "cheat", "wrong", "solved")
    page.clock.fast_forward(30_000)
    expect(page.locator(".tiles")).to_contain_text("3Episodes0.250Mean reward")
    expect(page.locator("main .bad")).to_have_count(0)
    chart = page.locator(".chart").first
    expect(chart.locator(".y-title, .x-title")).to_contain_text(["Mean reward", "Started"])
    for part in (".x-tick span", ".y-tick span", ".column i"):
        expect(chart.locator(part).first).to_be_visible()
    page.set_viewport_size({"width": 390, "height": 800})
    for tab in ("Tasks", "Changed paths", "Episodes"):
        page.locator(".tabs").get_by_text(tab).click()
        check_accessible(page)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    assert sorted(queries) == ["/v1/histories", "/v1/histories:summarize"]


def test_order_filter_and_score_are_in_the_address(page: Page) -> None:
    page.goto("/#/histories")
    expect(row(page, "run=7")).to_contain_text("0.250")
    check_accessible(page)
    click(page, "run=7", "link")
    page.locator(".chart").first.wait_for()
    page.get_by_role("button", name="reward").click()
    expect_episodes(page, "solved", "cheat", "wrong")
    page.keyboard.press("Enter")  # the column has kept the focus
    expect_episodes(page, "wrong", "cheat", "solved")
    search(page, "Filter", "scores.reward < 1")
    expect_episodes(page, "wrong", "cheat")
    page.get_by_label("Score", exact=True).select_option("turns")
    page.reload()
    expect_episodes(page, "wrong", "cheat")
    expect(page.locator(".tiles")).to_contain_text("2Episodes20.000Mean turns")
    check_accessible(page)
    search(page, "Filter", "colour = 1")
    expect(page.get_by_role("alert")).to_contain_text("colour")
    expect_episodes(page)
    page.go_back()
    expect(page.get_by_label("Filter")).to_have_value("scores.reward < 1")


@pytest.mark.parametrize("tab", ["", "tasks"])
def test_server_sorts_by_each_column(page: Page, tab: str) -> None:
    page.goto(f"{RUN}&tab={tab}")
    page.locator("[aria-busy=false] table").wait_for()
    for column in page.locator("th button").all():
        with page.expect_response(re.compile("orderBy", re.IGNORECASE)) as response:
            column.click()
        assert response.value.ok, response.value.text()


def test_metadata_can_be_columns(page: Page) -> None:
    page.goto(RUN)
    page.get_by_label("Add a column").select_option("model")
    click(page, "m6", "link")
    expect_episodes(page, "solved")
    click(page, "Hide model", "button")
    expect(page.locator(".episodes")).not_to_contain_text("m6")


def test_hidden_and_noticed_recoveries_have_their_own_lists(page: Page) -> None:
    total = {"histories": 3, "hiddenRecoveries": 2, "noticedRecoveries": 1}
    page.route(re.compile("histories:summarize"), lambda it: it.fulfill(json={"total": total}))
    page.goto(RUN)
    expect(page.locator(".tiles")).to_contain_text("2Hidden recoveries")
    click(page, "1 Noticed recoveries", "link")
    expect(page.get_by_label("Filter")).to_have_value("noticed_recoveries > 0")
    page.get_by_text("No episode was found").wait_for()


def test_a_job_is_a_run_and_a_trial_is_one_row(page: Page, served: Gateway) -> None:
    labels = {"harbor-job": "nightly", "compose-service": "main"}
    with Prism(served.api) as prism:
        made = [
            prism.create(name=it, history="1d", labels=labels) for it in ("first", "last", "db")
        ]
        last_id = made[1].id
        notes = (
            {"attempt": "1", "error": "Lost", "repeated_as": last_id},
            {"attempt": "2", "agent": "codex"},
            {"part_of": last_id},
        )
        for sandbox, metadata in zip(made, notes, strict=True):
            prism.histories.annotate(sandbox.id, metadata=metadata)
            sandbox.delete()

        def without_other_runs(route: Route) -> None:
            route.continue_(url=f"{route.request.url.rstrip('?')}?labelSelector.harbor-job=nightly")

        page.route(re.compile("histories:count"), without_other_runs)
        page.goto("/#/histories")
        cells = row(page, "harbor-job=nightly").get_by_role("cell")
        expect(cells).to_contain_text(["nightly", "1", "\N{EN DASH}", "1"])
        click(page, "harbor-job=nightly", "link")
        expect(page.locator(".tiles")).to_have_text("1Episodes1Disturbed1Repeated")
        click(page, "1 Disturbed", "link")
        expect_episodes(page, "last")
        expect(row(page, "last")).to_contain_text("codex")
        check_accessible(page)
        click(page, "repeated: 2 attempts", "link")
        expect_episodes(page, "db", "last", "first")
        expect(page.get_by_role("heading", level=1)).to_have_text("The attempts of a trial")
        expect(row(page, "first")).to_contain_text("repeated")
        expect(row(page, "first")).to_contain_text("Lost")
        for sandbox in made:
            wait_for("its removal", lambda it=sandbox: prism.histories.get(it.id).expire_time)  # type: ignore[misc]
            served.call("DELETE", f"histories/{sandbox.id}")


def test_the_console_and_the_node_agree_on_generated_files() -> None:
    source = Path(prism_gateway.__file__).with_name("console") / "src/sandbox/changes.tsx"
    pattern = GENERATED_PATHS.replace("/", r"\/")
    assert f"GENERATED = /{pattern}/;" in source.read_text()


def test_generated_files_are_folded_away(page: Page, served: Gateway) -> None:
    script = "mkdir __pycache__; touch __pycache__/a.pyc main.py"
    with Prism(served.api) as prism, prism.create(history="1d") as sandbox:
        sandbox.exec(script)
    page.goto(f"/#/histories/{sandbox.id}?step=1")
    expect(page.locator("tr.step.open")).to_contain_text("main.py (2 generated)")
    expect(page.locator(".changes tbody tr")).to_have_count(1)
    click(page, "Show 2 generated paths")
    expect(page.locator(".changes tbody tr")).to_have_count(3)
    check_accessible(page)


def test_tasks_paths_and_intervals_lead_to_their_episodes(page: Page) -> None:
    page.goto(f"{RUN}&tab=tasks")
    cells = row(page, "HumanEval/0").get_by_role("cell")
    expect(cells).to_contain_text(["HumanEval/0", "2", "0.000", "-1.000", "1.000"])
    click(page, "HumanEval/0", "link")
    expect_episodes(page, "wrong", "solved")
    page.go_back()
    click(page, HOSTILE, "link")
    expect_episodes(page, "cheat")
    page.goto(f"{RUN}&tab=paths")
    expect(row(page, "/workspace/main.py")).to_contain_text("100.0%")
    click(page, "/workspace/tests/conftest.py", "link")
    expect_episodes(page, "cheat")
    search(page, "Changed path", "main.py")
    expect_episodes(page, "cheat", "wrong", "solved")
    page.locator(".chart .column").first.click()
    expect(page.get_by_label("Filter")).to_have_value(re.compile("create_time >= .* AND "))
    expect(page.locator("[aria-busy=false] .episodes")).to_contain_text("solved")


def test_episode_has_scores_and_relatives_and_does_not_wait_for_them(
    page: Page, served: Gateway
) -> None:
    parent = served.call("GET", "histories/cheat").json["sandboxId"]
    spec = {"history": "3600s", "parent": {"sandboxId": parent, "step": 1}}
    grader = {"name": "grader", "spec": spec, "waitUntil": "WAIT_UNTIL_READY"}
    served.call("POST", "sandboxes", grader)
    with Prism(served.api) as prism:
        prism.connect("grader").exec("echo $((1 + 2)) passed")
    served.call("DELETE", "sandboxes/grader?force=true")
    held: list[Route] = []
    page.route(re.compile("filter=parent.*create_time"), lambda it: held.append(it), times=1)
    queries = record_queries(page)
    page.goto(f"/#/histories/{parent}")
    expect(page.locator("tr.step")).to_have_count(3)
    expect(page.get_by_label("Scores")).to_contain_text("reward0.75")
    expect(page.get_by_label("Metadata")).to_contain_text(HOSTILE)
    # Playwright notices requests only during its calls.
    wait_for("the search for branches", lambda: page.title() and held)
    assert queries[-1] == "/v1/histories"
    held[0].continue_()
    expect(page.get_by_label("Branches and graders")).to_contain_text("grader from step 1")
    page.get_by_text("Show output").click()
    expect(page.locator(".branches pre")).to_have_text("3 passed")
    check_accessible(page)
    click(page, "grader", "link")
    click(page, f"step 1 of {parent}", "link")
    expect(page.locator("tr.step.open")).to_contain_text("mkdir tests")


def test_episodes_that_the_cluster_has_ended_are_red_and_have_a_list(
    page: Page, served: Gateway
) -> None:
    with Prism(served.api) as prism:
        with prism.create(name="spared", history="1d", labels={"run": "8"}) as spared:
            served.call("POST", f"histories/{spared.id}:annotate", {"scores": {"reward": 0}})
        prism.create(name="drained", history="1d", labels={"run": "8"}).exec("true")
    served.call("POST", "nodes/test-node:drain", {})
    wait_for("the drain", lambda: served.call("GET", "histories/drained").json.get("clusterFault"))
    served.call("POST", "nodes/test-node:uncordon", {})
    for tile in ("1 Cluster faults", "1 Not scored"):
        page.goto("/#/histories?label=run%3D8")
        expect_episodes(page, "drained", "spared")
        click(page, tile, "link")
        expect_episodes(page, "drained")
    expect(page.locator(".episodes .bad")).to_have_text("node drained")
    expect(page.locator(".chart .column .bad")).to_be_visible()
    check_accessible(page)
    click(page, "drained", "link")
    page.get_by_text("one of its commands: NODE_DRAINED").wait_for()
