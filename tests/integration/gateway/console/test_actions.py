"""The actions of the console change the cluster, and lose nothing."""

import hashlib
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from playwright.sync_api import Page, Route, expect

from prism_client import Sandbox as SdkSandbox
from prism_contract.errors import PrismError
from tests.integration.gateway.console.pages import (
    Gateway,
    Sandbox,
    check_accessible,
    click,
    open_terminal,
    row,
    see,
)
from tests.rigs.waiting import wait_for


def _file(sandbox: Sandbox, name: str) -> str:
    return f"sandboxes/{sandbox.id}/files?path=/workspace/{name}"


def _run(served: Gateway, sandbox: Sandbox, script: str) -> None:
    served.call("POST", f"sandboxes/{sandbox.id}/execs", {"argv": ["sh", "-c", script]})


def _choose(page: Page, owner: str, item: str) -> None:
    page.get_by_label(f"Actions for {owner}", exact=True).click()
    click(page, item)


def _submit(page: Page, action: str) -> None:
    page.get_by_role("dialog").get_by_role("button", name=action, exact=True).click()
    page.get_by_role("dialog").wait_for(state="detached")


def _asks_before_leaving(page: Page) -> bool:
    return not page.evaluate("dispatchEvent(new Event('beforeunload', {cancelable: true}))")


def _upload(page: Page, *names: str) -> None:
    files: Any = [{"name": it, "mimeType": "text/plain", "buffer": b"new"} for it in names]
    page.locator("input[type=file]").set_input_files(files)


def test_menu_of_a_row_changes_the_state(page: Page, served: Gateway, sandbox: Sandbox) -> None:
    page.goto("/#/sandboxes")
    steps = ("Pause", "Paused"), ("Resume", "Ready"), ("Stop", "Stopped"), ("Start", "Ready")
    for item, state in steps:
        _choose(page, sandbox.name, item)
        row(page, sandbox.name).get_by_text(state, exact=True).wait_for()
        found = served.call("GET", f"sandboxes/{sandbox.id}").json
        assert found["state"] == f"SANDBOX_STATE_{state.upper()}"


def test_one_of_several_conditional_writes_wins(served: Gateway, sandbox: Sandbox) -> None:
    def write(condition: str, data: bytes, name: str = "a") -> str:
        answer = served.client.request("PUT", f"/v1/{_file(sandbox, name)}&{condition}", data)
        return "" if answer.status == 200 else str(answer.json["error"]["reason"])

    unchanged = f"ifSha256={hashlib.sha256(b'old').hexdigest()}"
    assert write(unchanged, b"new") == write(unchanged, b"new", "gone/a") == "FILE_CHANGED"
    assert write("ifMissing=true", b"old") == ""
    assert write("ifMissing=true", b"new") == "FILE_EXISTS"
    assert write("ifSha256=12", b"") == write(f"{unchanged}&ifMissing=true", b"")
    assert write("ifSha256=12", b"") == "INVALID_ARGUMENT"
    with ThreadPoolExecutor(8) as pool:
        reasons = list(pool.map(lambda it: write(unchanged, b"%d" % it), range(8)))
    assert sorted(reasons) == ["", *["FILE_CHANGED"] * 7]
    assert served.call("GET", _file(sandbox, "a")).body == b"%d" % reasons.index("")


def test_sdk_writes_with_a_condition(
    served: Gateway, sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PRISM_API", served.api)
    digest = hashlib.sha256(b"old").hexdigest()
    conditions: dict[str, Any] = {
        "FILE_CHANGED": {"if_sha256": digest},
        "FILE_EXISTS": {"if_missing": True},
        "INVALID_ARGUMENT": {"if_sha256": ""},
    }

    def write() -> None:
        files = SdkSandbox.connect(sandbox.id).files
        files.write("dir/a", "old", if_missing=True)
        files.write("dir/a", "new", if_sha256=digest)
        for reason, condition in conditions.items():
            with pytest.raises(PrismError) as caught:
                files.write("dir/a", "wrong", **condition)
            assert caught.value.reason == reason

    with ThreadPoolExecutor(1) as pool:  # Playwright has an event loop in this thread
        pool.submit(write).result()
    assert served.call("GET", _file(sandbox, "dir/a")).body == b"new"


def test_editor_shows_a_conflict(page: Page, served: Gateway, sandbox: Sandbox) -> None:
    path = _file(sandbox, "a.txt")
    served.call("PUT", path, "é".encode() * 100)
    page.goto(f"/#/sandboxes/{sandbox.id}/files")
    editor = page.get_by_label("Text of /workspace/a.txt")
    click(page, "a.txt")
    editor.fill("first")
    _submit(page, "Save")
    click(page, "a.txt")
    editor.fill("mine")
    wait_for("the editor to guard its text", lambda: _asks_before_leaving(page))
    # A draft stays based on the version from which it began.
    page.evaluate("location.hash = '#/sandboxes'")
    page.get_by_text("are not saved").wait_for()
    served.call("PUT", path, b"theirs")
    page.go_back()
    click(page, "a.txt")
    expect(editor).to_have_value("mine")
    click(page, "Save")
    expect(page.get_by_label("Text in the sandbox")).to_have_value("theirs")
    expect(editor).to_have_value("mine")
    assert served.call("GET", path).body == b"theirs"
    check_accessible(page)
    served.call("DELETE", path)
    click(page, "Save mine anyway")
    page.get_by_text("The file does not exist.").wait_for()
    _submit(page, "Save mine anyway")
    assert served.call("GET", path).body == b"mine"


def test_upload_asks_before_it_replaces(page: Page, served: Gateway, sandbox: Sandbox) -> None:
    _run(served, sandbox, "printf old > a; printf old > b")
    page.goto(f"/#/sandboxes/{sandbox.id}/files")
    _upload(page, "a", "b", "c")
    page.get_by_role("button", name="c", exact=True).wait_for()
    check_accessible(page)
    page.get_by_role("button", name="Skip", exact=True).first.click()
    expect(page.get_by_text("exists already")).to_have_count(1)
    click(page, "Replace")
    page.get_by_label("Uploads").wait_for(state="detached")
    found = [served.call("GET", _file(sandbox, it)).body for it in "abc"]
    assert found == [b"old", b"new", b"new"]


def test_upload_outlives_its_tab(page: Page, served: Gateway, sandbox: Sandbox) -> None:
    held: list[Route] = []
    page.route("**/files?*ifMissing=true", lambda route: held.append(route))
    page.goto(f"/#/sandboxes/{sandbox.id}/files")
    with page.expect_request(lambda it: it.method == "PUT"):
        _upload(page, "large")
    click(page, "Volumes", "link")
    page.get_by_role("heading", name="Volumes", exact=True).wait_for()
    page.get_by_role("meter", name="large").wait_for()
    while not held:
        page.evaluate("0")  # lets Playwright call the handler
    assert _asks_before_leaving(page)
    # A file that appears during the upload is not replaced without a question either.
    served.call("PUT", _file(sandbox, "large"), b"old")
    held[0].continue_()
    click(page, "Replace")
    page.get_by_label("Uploads").wait_for(state="detached")
    assert served.call("GET", _file(sandbox, "large")).body == b"new"
    wait_for("the end of the upload", lambda: not _asks_before_leaving(page))


def test_links_open_their_targets(page: Page, served: Gateway, sandbox: Sandbox) -> None:
    _run(served, sandbox, "mkdir d; printf old > d/a; ln -s d to; ln -s ../to/a d/l; ln -s x none")
    page.goto(f"/#/sandboxes/{sandbox.id}/files")
    click(page, "none")
    page.get_by_text("'/workspace/x': no such file").wait_for()
    click(page, "to")
    click(page, "l")
    editor = page.get_by_label("Text of /workspace/to/l")
    expect(editor).to_have_value("old")
    editor.fill("new")
    _submit(page, "Save")
    assert served.call("GET", _file(sandbox, "d/a")).body == b"new"


def test_times_and_the_idle_timeout_can_be_set(page: Page, served: Gateway) -> None:
    page.goto("/#/sandboxes")
    click(page, "New sandbox")
    page.get_by_label("Name", exact=True).fill("idle")
    page.get_by_label("Delete after").fill("1.5 h")
    page.get_by_text("More settings").click()
    page.get_by_label("Idle timeout").fill("2 hours")
    page.get_by_label("When idle, the sandbox").select_option("ON_IDLE_STOP")
    click(page, "Create")
    page.get_by_text("for 2 h: stops, and keeps its files").wait_for()
    page.get_by_text("Last activity").wait_for()
    page.get_by_text("Ready", exact=True).first.wait_for()  # the menu changes until then
    assert served.call("GET", "sandboxes/idle").json["spec"]["ttl"] == "5400s"
    _choose(page, "idle", "Change the idle timeout…")
    expect(page.get_by_label("When idle, the sandbox")).to_have_value("ON_IDLE_STOP")
    page.get_by_label("When idle, the sandbox").select_option("ON_IDLE_PAUSE")
    _submit(page, "Save")
    spec = served.call("GET", "sandboxes/idle").json["spec"]
    assert spec["idleTimeout"] == "7200s"
    assert spec["onIdle"] == "ON_IDLE_PAUSE"
    _choose(page, "idle", "Change the idle timeout…")
    page.get_by_label("Idle timeout", exact=True).fill("never")
    _submit(page, "Save")
    assert "idleTimeout" not in served.call("GET", "sandboxes/idle").json["spec"]
    served.call("DELETE", "sandboxes/idle?force=true")


def test_restore_lists_snapshots_and_steps(page: Page, served: Gateway) -> None:
    body = {"name": "steps", "spec": {"history": "60s"}, "waitUntil": "WAIT_UNTIL_READY"}
    sandbox = Sandbox("steps", served.call("POST", "sandboxes", body).json["id"])
    _run(served, sandbox, "printf one > a")
    _run(served, sandbox, "printf two > a")
    served.call("POST", "snapshots", {"sandbox": sandbox.id, "name": "second"})
    page.goto(f"/#/sandboxes/{sandbox.id}")
    for option, contents in (("printf one", b"one"), ("second ·", b"two")):
        _choose(page, "steps", "Restore a snapshot…")
        page.get_by_role("option", name=option).click()
        _submit(page, "Restore")
        assert served.call("GET", _file(sandbox, "a")).body == contents
    served.call("DELETE", "sandboxes/steps?force=true")


def test_changes_begin_at_the_last_restore(page: Page, served: Gateway, sandbox: Sandbox) -> None:
    _run(served, sandbox, "touch before")
    served.call("POST", "snapshots", {"sandbox": sandbox.id, "name": "base"})
    served.call("POST", f"sandboxes/{sandbox.id}:restore", {"snapshot": "base"})
    served.call("PUT", _file(sandbox, "after"), b"new")
    page.goto(f"/#/sandboxes/{sandbox.id}/changes")
    expect(page.locator(".changes button")).to_have_text(["/workspace/after"])
    expect(page.locator(".compared option:checked")).to_have_text("its creation or last restore")


def test_error_that_begins_with_a_path_is_not_capitalised(page: Page) -> None:
    messages = {
        "src/main.py is a directory": "src/main.py is a directory",
        "notes.txt exists already": "notes.txt exists already",
        "data: no such file": "data: no such file",
        "the disk is full": "The disk is full",
    }
    error: dict[str, str] = {}
    page.route("**/v1/volumes", lambda route: route.fulfill(status=400, json={"error": error}))
    page.goto("/#/volumes")
    click(page, "New volume")
    page.get_by_label("Name", exact=True).fill("data")
    for sent, shown in messages.items():
        error["message"] = sent
        click(page, "Create")
        expect(page.get_by_role("dialog").get_by_role("alert")).to_have_text(shown)


def test_drain_says_what_happens_to_each_sandbox(page: Page, sandbox: Sandbox) -> None:
    page.goto("/")
    _choose(page, "test-node", "Drain…")
    outcome = page.get_by_role("dialog").get_by_role("row").filter(has_text=sandbox.name)
    expect(outcome).to_contain_text("stays stopped")


def test_limit_of_zero_is_refused(page: Page) -> None:
    page.goto("/#/projects")
    _choose(page, "default", "Change the limits…")
    page.get_by_label("Sandboxes", exact=True).fill("0")
    click(page, "Save")
    page.get_by_text("A limit cannot be 0.").wait_for()


def test_new_secret_appears(page: Page, served: Gateway) -> None:
    page.goto("/")
    page.get_by_text("The cluster is healthy").wait_for()
    click(page, "Secrets", "link")
    page.get_by_text("There are no secrets yet").wait_for()
    served.call("POST", "secrets", {"name": "LATER", "value": "value"})
    page.get_by_role("cell", name="LATER", exact=True).wait_for()


def test_terminal_has_a_locale(page: Page, served: Gateway) -> None:
    body = {"name": "plain", "spec": {"env": {"LANG": ""}}, "waitUntil": "WAIT_UNTIL_READY"}
    open_terminal(page, Sandbox("plain", served.call("POST", "sandboxes", body).json["id"]))
    page.keyboard.type("a=é; echo $a$a ${#a}\n")
    see(page, "éé 1")
    served.call("DELETE", "sandboxes/plain?force=true")


def test_crash_stays_in_the_events(page: Page, served: Gateway) -> None:
    def has_returned() -> bool:
        node = served.call("GET", "nodes/test-node").json
        return "lastLossTime" in node and node["state"] == "NODE_STATE_READY"

    served.call("POST", "nodes/test-node:crash", {"downtime": "20s"})
    wait_for("the return of the node", has_returned, timeout_s=120)
    page.goto("/")
    page.get_by_role("row").filter(has_text="Was lost, is back").wait_for()
