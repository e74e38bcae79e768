"""The tours of the list of runs, of a run, and of an episode."""

import re

from playwright.sync_api import Locator, Route

from tests.integration.gateway.console.controls.tour import Effect, Tour, both, no, tour_of


def _add_episode(tour: Tour, name: str, reward: int, **metadata: str) -> str:
    """Record a finished episode of the run 7, and return the path of its history."""
    sandbox = tour.create(name, history="3600s", labels={"run": "7", "team": name})
    tour.run(sandbox, f"echo {name} > plan")
    tour.run(sandbox, "cat plan")
    history = sandbox.replace("sandboxes", "histories")
    notes = {
        "scores": {"reward": reward, "style": 10 * reward},
        "metadata": {"task": f"task-{name}", "model": f"model-{name}", "attempt": "1", **metadata},
    }
    tour.call("POST", f"{history}:annotate", notes)
    tour.call("DELETE", sandbox)
    tour.wait("the end of the episode", no(tour.has(history, expireTime=None)))
    return history


def _has_episodes(tour: Tour, *names: str) -> Effect:
    links = tour.page.locator("[aria-busy=false] .episodes td:first-child > a")
    return lambda: links.all_inner_texts() == list(names)


def _sort_by_each_column(tour: Tour, table: str) -> None:
    """Each order must reach the cluster, and the cluster must accept it."""

    def is_sorted(header: Locator) -> Effect:
        before = header.get_attribute("aria-sort")
        return both(
            lambda: header.get_attribute("aria-sort") not in (None, before),
            lambda: any("rderBy=" in it for it in tour.urls),
            tour.page.locator(f"[aria-busy=false] {table}").count,
            no(tour.page.get_by_role("alert").count),
        )

    for header in tour.page.locator(f"{table} th").all():
        tour.use(header.get_by_role("button"), is_sorted(header))


def _use_episodes(tour: Tour) -> None:
    """The page lists the episodes "b" and "a"."""
    tour.wait("the episodes", _has_episodes(tour, "b", "a"))
    tour.choose("Add a column", "model", tour.shows("model-a", "td"))
    _sort_by_each_column(tour, ".episodes")
    tour.use("Hide model", no(tour.shows("model-a", "td")))

    def shorten(route: Route) -> None:
        route.continue_(url=f"{route.request.url}&pageSize=1")

    tour.page.route(re.compile(r"/v1/histories\?"), shorten)
    tour.use("Episode", _has_episodes(tour, "a"))
    tour.use("Next", _has_episodes(tour, "b"))
    tour.use("Previous", _has_episodes(tour, "a"))
    tour.use("Next", _has_episodes(tour, "b"))
    second = tour.page.url
    tour.open("volumes")
    tour.page.get_by_role("heading", name="Volumes", exact=True).wait_for()
    tour.page.goto(second)
    tour.use("First", _has_episodes(tour, "a"))
    tour.page.unroute_all(behavior="wait")


def _use_export(tour: Tour) -> None:
    with tour.holding("allPaths") as held:
        tour.use("Export JSON Lines", lambda: held)
        with tour.page.expect_event("requestfailed", lambda it: "allPaths" in it.url):
            tour.use("Cancel the export", tour.shows("Export JSON Lines"))
    tour.use("Export JSON Lines", tour.has_downloaded(b'"command":"echo a > plan"'))


@tour_of("Histories")
def _runs(tour: Tour) -> None:
    def add_runs(route: Route) -> None:
        labels = route.fetch().json()["labels"]
        more = [{"key": "team", "value": f"more-{number}"} for number in range(7)]
        route.fulfill(json={"labels": labels + more})

    _add_episode(tour, "a", 1)
    _add_episode(tour, "b", 2)
    tour.page.route(re.compile("histories:count"), add_runs)
    tour.open("histories", refused="histories:count")
    tour.choose("by the label", "team", tour.shows("team=a", "td a"))
    tour.use("Show the latest 9", tour.shows("team=more-6"))
    _use_episodes(tour)
    tour.page.get_by_role("textbox", name="Filter").fill("scores.reward > 1")
    tour.use("Search", _has_episodes(tour, "b"))


@tour_of("Histories/run")
def _run(tour: Tour) -> None:
    page = tour.page
    run = "histories?label=run%3D7"
    _add_episode(tour, "a", 1)
    last = _add_episode(tour, "b", 2)
    tour.open(run, refused="histories:summarize")
    _use_episodes(tour)
    _use_export(tour)
    tour.open(run)
    tour.use("Tasks 2", tour.shows("task-a", ".tasks"))
    _sort_by_each_column(tour, ".tasks")
    tour.choose("Group by", "metadata.model", tour.shows("model-a", ".tasks"))
    tour.use("Changed paths", tour.shows("finished episodes"))
    tour.use("Episodes 2", _has_episodes(tour, "b", "a"))
    tour.use(page.locator(".chart .column").first, lambda: "create_time" in page.url)
    tour.open(run)
    tour.choose("Score", "style", tour.shows("15.000Mean style", ".tiles"))
    tour.use("style", lambda: any("orderBy=scores.style" in it for it in tour.urls))
    _add_episode(tour, "c", 3, repeated_as=last.split("/")[1])
    tour.open(run)
    tour.wait("the episodes", _has_episodes(tour, "b", "a"))
    with_attempts = "Include earlier attempts, services and verifiers"
    tour.tick(with_attempts, _has_episodes(tour, "c", "b", "a"))
    tour.call("POST", f"{last}:annotate", {"scores": {"reward": 77}})
    tour.use("Refresh", both(tour.shows("77.000", "td"), tour.shows("27.000", ".tiles")))

    page.get_by_role("textbox", name="Search the steps").fill("plan")
    with tour.holding("search=plan") as held:
        tour.use("Search", lambda: len(held) == 3)
        tour.use("Stop", tour.shows("The search has stopped"))
    tour.use("Refresh", tour.shows("Searched 3, found in 3 episodes"))
    tour.use("Tasks 3", tour.shows("task-a", ".tasks"))
    tour.use("Steps", tour.shows("Searched 3, found in 3 episodes"))
    only_writes = both(tour.shows("Searched 3,"), no(tour.shows("cat plan", "tr.step")))
    tour.tick("Only in changed paths", only_writes)
    _use_step(tour)


def _use_step(tour: Tour) -> None:
    """The page has the step in which the episode "a" has written its plan."""

    def has_shell(step: int, plan: str) -> Effect:
        def look() -> bool:
            if not tour.shows(f"a-step-{step}-", ".xterm-rows")():
                return False
            copy = re.search(r"sandboxes/[^/]+", tour.page.url)
            assert copy is not None
            tour.run(copy[0], 'printf "[%s]" "$(cat plan)" > found')
            return bool(tour.has_file(copy[0], "found", f"[{plan}]".encode())())

        return look

    start = tour.page.url
    for title, step, plan in (("before", 0, ""), ("after", 1, "a")):
        tour.page.goto(start)
        tour.use("echo a > plan", tour.shows("+a", ".changes pre"))
        tour.use("/workspace/plan", no(tour.shows("+a", ".changes pre")))
        tour.use(f"Shell {title} this step", has_shell(step, plan))


@tour_of("Histories/item")
def _episode(tour: Tour) -> None:
    page = tour.page
    sandbox = tour.create("a", history="3600s")
    history = sandbox.replace("sandboxes", "histories")
    tour.run(sandbox, "echo a > plan")
    tour.call("POST", f"{sandbox}:fork", {"name": "grader"})
    tour.run("sandboxes/grader", "echo gra''ded")
    tour.wait("the branch", tour.lists("histories", sandboxName="grader", commands=1))
    tour.open(history, refused=history)
    tour.use(page.locator("summary", has_text="Show output"), tour.shows("graded", "pre"))
    _use_export(tour)
    tour.run(sandbox, "touch late.pyc")
    tour.use("Load new steps", tour.shows("touch late.pyc", "tr.step"))
    tour.use(page.locator(".chart .column").last, tour.shows("touch late.pyc", "tr.step.open"))
    tour.use("Show 1 generated path", tour.shows("late.pyc", ".changes"))
    tour.use("Hide 1 generated path", no(tour.shows("late.pyc", ".changes")))
    tour.use("Open the sandbox", tour.shows("a Ready", "h1"))
    tour.open(history)
    _use_step(tour)

    # A page has 2,000 steps. These stand before the real ones.
    def add_steps(route: Route) -> None:
        route.fulfill(json={"steps": [{"number": it} for it in range(-1999, 2)]})

    page.route(re.compile("firstStep=0.*brief"), add_steps, times=1)
    tour.open(history)
    tour.use("Later", both(tour.shows("From step 1", ".pager"), tour.shows("late.pyc", "tr.step")))
    tour.use("Earlier", tour.shows(re.compile("^0"), "tr.step"))
