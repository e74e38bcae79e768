"""The tours of the list of sandboxes, and of a sandbox with its tabs."""

import re
from typing import Any
from urllib.parse import urlsplit

from playwright.sync_api import Route

from tests.integration.gateway.console.controls.tour import Effect, Tour, both, no, tour_of
from tests.integration.gateway.console.pages import see


def _use_actions(tour: Tour, sandbox: str, path: str, *, has_buttons: bool) -> None:
    """Use the actions of the sandbox "web", which the page with this path shows."""
    steps = ("Pause", "PAUSED"), ("Resume", "READY"), ("Stop", "STOPPED"), ("Start", "READY")
    for name, state in steps:
        effect = both(tour.is_in(sandbox, state), tour.shows(state, "main .state"))
        tour.use(name, effect, menu="" if has_buttons else "web")
    tour.run(sandbox, "printf saved > a")
    is_saved = tour.lists("snapshots", name="first", sandboxName="web")
    tour.submit("Save a snapshot…", "Save", is_saved, {"Name": "first"}, menu="web")
    tour.run(sandbox, "printf later > a")
    is_restored = tour.has_file(sandbox, "a", b"saved")
    fields = {"Snapshots and steps": "first"}
    tour.submit("Restore a snapshot…", "Restore", is_restored, fields, menu="web")
    has_timeout = tour.has(sandbox, spec={"idleTimeout": "7200s", "onIdle": "ON_IDLE_STOP"})
    fields = {"Idle timeout": "2 h", "When idle, the sandbox": "ON_IDLE_STOP"}
    tour.submit("Change the idle timeout…", "Save", has_timeout, fields, menu="web")
    is_forked = tour.has_file("sandboxes/copy", "a", b"saved")
    tour.submit("Fork…", "Fork", is_forked, {"Name of the new sandbox": "copy"}, menu="web")
    tour.page.get_by_role("heading", name="copy Ready").wait_for()
    tour.open(path)
    tour.submit("Delete…", "Delete", no(tour.lists("sandboxes", name="web")), menu="web")


@tour_of("Sandboxes")
def _list(tour: Tour) -> None:
    def has_row(name: str) -> Effect:
        return tour.shows(re.compile(f"^{name}$"), "tbody a")

    page = tour.page
    tour.open("sandboxes", refused=r"/v1/sandboxes\?")
    spec = {"limits": {"cpuMillicores": 500}, "labels": {"team": "a"}, "env": {"A": "1"}}
    is_ready = tour.has("sandboxes/web", spec=spec, state="SANDBOX_STATE_READY")
    fields = {"Name": "web", "CPU cores": "0.5", "Labels": "team=a", "Environment variables": "A=1"}
    tour.submit("New sandbox", "Create", is_ready, fields)
    tour.open("sandboxes")
    _use_actions(tour, "sandboxes/web", "sandboxes", has_buttons=False)

    huge = {"limits": {"memoryBytes": str(2**42)}}  # no node takes them
    requests = [{"name": f"huge-{number}", "spec": huge} for number in range(50)]
    tour.call("POST", "sandboxes:batchCreate", {"requests": requests})
    tour.wait("the last row", has_row("huge-49"))
    tour.choose("State", "READY", both(has_row("copy"), no(has_row("huge-49"))))
    tour.choose("State", "", both(has_row("huge-49"), no(has_row("copy"))))
    tour.use("Older", both(has_row("copy"), no(has_row("huge-49"))))
    tour.use("Newer", both(has_row("huge-49"), no(has_row("copy"))))
    tour.tick("Select huge-49", tour.shows("Delete 1…"))
    tour.tick("Select all", tour.shows("Delete 50…"))
    is_deleted = no(tour.lists("sandboxes", state="SANDBOX_STATE_PENDING"))
    tour.submit("Delete 50…", "Delete", both(is_deleted, has_row("copy")))
    tour.call("POST", "sandboxes", {"name": "waiting", "spec": huge})
    tour.wait("its row", has_row("waiting"))
    tour.choose("Node", "test-node", both(has_row("copy"), no(has_row("waiting"))))
    tour.choose("Node", "", has_row("waiting"))
    page.get_by_label("Project", exact=True).select_option("default")
    page.get_by_text("There are no sandboxes yet").wait_for()
    tour.tick("All projects", has_row("copy"))

    # Only virtual machines can be paused to disk. The cluster's refusal shows that it was asked.
    def pretend(route: Route) -> None:
        found = route.fetch().json()
        found["sandboxes"] = [it | {"canSaveMemory": True} for it in found["sandboxes"]]
        route.fulfill(json=found | {"revision": 0})  # no watch corrects it

    page.route(re.compile(r"/v1/sandboxes\?"), pretend)
    tour.open("sandboxes")
    page.get_by_role("button", name="Pause to disk", include_hidden=True).wait_for(state="attached")
    refusal = tour.request("POST", "sandboxes/copy:pause", {"toDisk": True}).json["error"]
    tour.use("Pause to disk", tour.shows(refusal["message"], ".notices"), menu="copy")
    page.unroute_all(behavior="wait")


@tour_of("Sandboxes/item")
def _heading(tour: Tour) -> None:
    sandbox = tour.create("web")
    tour.open(sandbox, refused=sandbox)
    _use_actions(tour, sandbox, sandbox, has_buttons=True)


@tour_of("Sandboxes/item/Overview")
def _overview(tour: Tour) -> None:
    def is_served(link: str) -> bool:
        """The browser of the tests resolves no subdomains, so this follows the link for it."""
        url = urlsplit(link)
        headers = {"host": url.netloc}
        answer = tour.gateway.client.request("GET", f"/?{url.query}", None, headers)
        if answer.cookies:
            headers["cookie"] = answer.cookies[0].partition(";")[0]
            answer = tour.gateway.client.request("GET", "/", None, headers)
        return answer.body == b"served"

    def has_opened(port: int) -> Effect:
        return lambda: any(is_served(it) for it in tour.urls if it.startswith(f"http://{port}-"))

    sandbox = tour.create("web")
    tour.run(sandbox, "printf served > index.html")
    for port in (8001, 8002):
        tour.run(sandbox, f"python3 -m http.server {port}", detach=True)
        tour.run(sandbox, f"until bash -c ': < /dev/tcp/127.0.0.1/{port}'; do sleep 0.05; done")
    tour.open(sandbox)
    tour.use("Show all", tour.shows("Process limit"))
    tour.use("Show less", no(tour.shows("Process limit")))
    tour.use("Port 8002", has_opened(8002))
    tour.page.get_by_label("Port", exact=True).fill("8001")
    tour.use("Open", has_opened(8001))
    tour.use("Create a link for others", tour.shows("prism-ticket="), menu="port 8001")
    link = tour.page.locator(".shared code").inner_text()
    assert is_served(link)
    tour.use("Copy", tour.has_copied(link))
    without_ticket = link.partition("?")[0]
    tour.use("Make it public", lambda: is_served(without_ticket), menu="port 8001")
    tour.use("Make it private", lambda: not is_served(without_ticket), menu="port 8001")


@tour_of("Sandboxes/item/Terminal")
def _terminal(tour: Tour) -> None:
    sandbox = tour.create("web")
    tour.open(f"{sandbox}/terminal")
    see(tour.page, "web:")
    tour.page.keyboard.type("exit\n")
    is_running = tour.lists(f"{sandbox}/execs", running=True)
    tour.wait("the end of the shell", no(is_running))
    tour.use("New shell", is_running)


@tour_of("Sandboxes/item/Files")
def _files(tour: Tour) -> None:
    def has(name: str) -> Effect:
        return tour.has(f"{sandbox}/files:stat?path=/workspace/{name}")

    page = tour.page
    sandbox = tour.create("web")
    tour.run(sandbox, "printf first > a; yes large | head -c 2000000 > large; printf '\\377' > bin")
    tour.open(f"{sandbox}/files", refused="files:list")
    tour.submit("New directory…", "Create", has("d"), {"Name": "d"}, menu="More actions")
    tour.use("d", tour.shows("This directory is empty"))
    tour.use("/", tour.shows("etc", "td"))
    tour.use("workspace", tour.shows("large", "td"))
    tour.use("d", tour.shows("This directory is empty"))
    tour.use("workspace", tour.shows("large", "td"))
    tour.use("large", tour.has_downloaded(b"large\nlarge"))
    tour.use("Download", tour.has_downloaded(b"first"), menu="a")
    tour.use("Download all as tar", tour.has_downloaded(b"first\0"), menu="More actions")
    tour.use("Copy the path", tour.has_copied("/workspace/a"), menu="a")
    is_renamed = both(tour.has_file(sandbox, "b", b"first"), no(has("a")))
    tour.submit("Rename…", "Rename", is_renamed, {"Name": "b"}, menu="a")
    tour.submit("Delete…", "Delete", no(has("d")), menu="d")
    _use_editor(tour, sandbox)
    _use_uploads(tour, sandbox)

    with page.expect_websocket(lambda it: "later" in it.url) as watch:
        tour.open(f"{sandbox}/files?path=/workspace/later")
    tour.wait("the end of the watch", watch.value.is_closed)
    page.get_by_text("no such file").wait_for()
    tour.run(sandbox, "mkdir later; touch later/inside")
    tour.use("Try again", tour.shows("inside", "td"))
    tour.call("POST", f"{sandbox}:stop", {})
    tour.use("Download /workspace as tar", tour.has_downloaded(b"large\nlarge"))


def _use_editor(tour: Tour, sandbox: str) -> None:
    page = tour.page
    dialog = page.get_by_role("dialog")
    editor = page.get_by_label("Text of /workspace/new")
    is_empty = tour.has_file(sandbox, "new", b"")
    tour.submit("New file…", "Create", is_empty, {"Name": "new"}, menu="More actions")
    editor.fill("mine")
    tour.use("Save", both(tour.has_file(sandbox, "new", b"mine"), no(dialog.count)))
    tour.use("new", editor.count)
    tour.use("Cancel", no(dialog.count))
    tour.use("new", editor.count)
    editor.fill("draft")
    leave = "dispatchEvent(new Event('beforeunload', {cancelable: true}))"
    tour.wait("the editor to guard its text", lambda: not page.evaluate(leave))
    tour.open(sandbox)
    page.get_by_text("are not saved").wait_for()
    page.go_back()
    tour.use("new", editor.count)
    tour.use("Show the file without them", lambda: editor.input_value() == "mine")
    editor.fill("again")
    tour.run(sandbox, "printf theirs > new")
    tour.use("Save", tour.shows("Now in the sandbox"))
    tour.use("Save mine anyway", both(tour.has_file(sandbox, "new", b"again"), no(dialog.count)))
    # It offers no Save for a file that it cannot show.
    tour.use("bin", tour.shows("This file is not text"))
    tour.use("Cancel", no(dialog.count))


def _use_uploads(tour: Tour, sandbox: str) -> None:
    def upload(contents: bytes, effect: Effect, *names: str) -> None:
        files: Any = [{"name": it, "mimeType": "text/plain", "buffer": contents} for it in names]
        tour.use(tour.page.locator("[type=file]"), effect, act=lambda it: it.set_input_files(files))

    def has(x: bytes, y: bytes) -> Effect:
        return both(is_idle, tour.has_file(sandbox, "x", x), tour.has_file(sandbox, "y", y))

    is_idle = no(tour.page.get_by_label("Uploads").count)
    asks_for_both = tour.shows("Replace all")
    upload(b"1", has(b"1", b"1"), "x", "y")
    upload(b"2", asks_for_both, "x", "y")
    tour.use("Skip all", has(b"1", b"1"))
    upload(b"3", asks_for_both, "x", "y")
    tour.use("Replace all", has(b"3", b"3"))
    upload(b"4", asks_for_both, "x", "y")
    tour.use("Skip", no(asks_for_both))
    tour.use("Replace", has(b"3", b"4"))
    with tour.holding("ifMissing") as held:
        upload(b"5", lambda: held, "z")
        with tour.page.expect_event("requestfailed", lambda it: it.method == "PUT"):
            tour.use("Cancel the upload", is_idle)


def _use_changes(tour: Tour) -> None:
    """The page compares the file "a" with "second" to the snapshot "old", where it has "first"."""
    tour.use("/workspace/a", tour.shows("+second"))
    tour.choose("Since", "old", tour.shows("Changed", "td"))
    tour.use("Download a patch", tour.has_downloaded(b"-first\n+second"))
    tour.use("Download the files", tour.has_downloaded(b"second\n\0"))


def _change_a_file(tour: Tour) -> str:
    sandbox = tour.create("web")
    for snapshot, text in (("old", "first"), ("new", "second")):
        tour.run(sandbox, f"echo {text} > a")
        tour.call("POST", "snapshots", {"sandbox": "web", "name": snapshot})
    return sandbox


@tour_of("Sandboxes/item/Changes")
def _changes(tour: Tour) -> None:
    sandbox = _change_a_file(tour)
    tour.open(f"{sandbox}/changes")
    tour.wait("the list", tour.shows("/workspace/a"))
    tour.run(sandbox, "touch b")
    tour.use("Compare again", tour.shows("/workspace/b"))
    _use_changes(tour)


@tour_of("Snapshots/item")
def _changes_of_a_snapshot(tour: Tour) -> None:
    _change_a_file(tour)
    tour.open("snapshots/new")
    _use_changes(tour)
    tour.call("DELETE", "snapshots/old")
    tour.use("Compare again", tour.shows("old", ".problem"))


@tour_of("Sandboxes/item/Logs")
def _logs(tour: Tour) -> None:
    def is_at_the_end() -> bool:
        return bool(output.evaluate("it => it.scrollTop + it.clientHeight + 2 > it.scrollHeight"))

    sandbox = tour.create("web")
    output = tour.page.get_by_label("Output", exact=True)
    tour.open(f"{sandbox}/logs")
    tour.page.get_by_label("Follow").uncheck()
    tour.run(sandbox, "seq 500")
    tour.wait("the output", tour.shows("500", "pre"))
    tour.tick("Follow", is_at_the_end)


@tour_of("Sandboxes/item/Processes")
def _processes(tour: Tour) -> None:
    sandbox = tour.create("web")
    execs = f"{sandbox}/execs"
    tour.open(f"{sandbox}/processes")
    for name, signal in (("End (SIGTERM)", 15), ("Kill (SIGKILL)", 9)):
        exec_id = tour.run(sandbox, "exec sleep 999", detach=True)
        tour.use(name, tour.lists(execs, execId=exec_id, exit={"signal": signal}), menu=exec_id)
    terminal = {"rows": 24, "columns": 80}
    exec_id = tour.run(sandbox, "echo waits; exec sleep 999", detach=True, terminal=terminal)
    tour.use("Open in the terminal", tour.shows("waits", ".xterm-rows"), menu=exec_id)


@tour_of("Sandboxes/item/Connections")
def _connections(tour: Tour) -> None:
    tour.open(f"{tour.create('web')}/connections", refused="/connections")
    tour.tick("Only what was refused", tour.shows("Nothing was refused"))
