"""The web console in a real browser."""

import re
import shutil
import signal
from pathlib import Path
from urllib.parse import urlsplit

from playwright.sync_api import Dialog, Page, expect

from tests.integration.gateway.console.pages import (
    Gateway,
    Sandbox,
    check_accessible,
    click,
    open_terminal,
    row,
    see,
)
from tests.rigs.cluster import Cluster
from tests.rigs.waiting import wait_for


def test_open_page_shows_what_happens_and_does_not_ask_for_it(page: Page, served: Gateway) -> None:
    page.goto("/")
    page.get_by_text("The cluster is healthy").wait_for()
    ready = page.locator(".tile").filter(has_text="Ready")
    ready.filter(has_text="0").wait_for()
    asked: list[str] = []
    page.on("request", lambda request: asked.append(urlsplit(request.url).path))
    served.call("POST", "sandboxes", {"name": "event", "waitUntil": "WAIT_UNTIL_READY"})
    row(page, "event").filter(has_text="Ready").wait_for()
    ready.filter(has_text="1").wait_for()
    served.call("DELETE", "sandboxes/event?force=true")
    row(page, "event").filter(has_text="Deleted").wait_for()
    # It only asks the leader what the nodes report.
    assert {*asked} <= {"/v1/nodes"}


def test_bars_of_a_node_show_what_its_machine_uses(page: Page, tmp_path: Path) -> None:
    page.goto("/")
    expect(page.get_by_role("meter", name="Memory")).to_have_attribute(
        "aria-valuetext", re.compile(r"^[1-9].* of ")
    )
    disk = shutil.disk_usage(tmp_path)
    percent = page.get_by_role("meter", name="Disk").get_attribute("aria-valuenow")
    assert abs(int(percent or "") - 100 * disk.used / (disk.used + disk.free)) < 3
    page.get_by_text("Reserved: CPU 0% · Memory 0% · Disk 0%").wait_for()


def test_form_names_a_wrong_field_and_sends_the_priority_and_the_devices(
    page: Page, served: Gateway
) -> None:
    page.goto("/#/sandboxes")
    click(page, "New sandbox")
    page.get_by_label("Name", exact=True).fill("wanting")
    page.get_by_label("Memory", exact=True).fill("5 MiB")
    click(page, "Create")
    page.get_by_text("Memory: must be 16 MiB to 4 TiB, not 5 MiB").wait_for()
    page.get_by_label("Memory", exact=True).fill("64 MiB")
    page.get_by_text("More settings").click()
    page.get_by_label("Priority").select_option("batch")
    page.get_by_label("Devices").fill("test.local/gpu=2")
    page.get_by_label("Environment variables").fill("OPTIONS=a=1,b=2\nHOSTS=a,b")
    click(page, "Create")
    page.get_by_text("2 test.local/gpu", exact=True).wait_for()
    page.get_by_text("batch", exact=True).wait_for()
    spec = served.call("GET", "sandboxes/wanting").json["spec"]
    assert spec["priority"] == -100
    assert spec["devices"] == {"test.local/gpu": 2}
    assert spec["env"] == {"OPTIONS": "a=1,b=2", "HOSTS": "a,b"}
    served.call("DELETE", "sandboxes/wanting?force=true")


def test_input_of_a_terminal_arrives_once_when_the_gateway_restarts(
    page: Page, served: Gateway, sandbox: Sandbox
) -> None:
    open_terminal(page, sandbox)
    served.kill()
    page.get_by_text("Connecting again").wait_for()
    page.keyboard.type("echo $((100 + 23)) >> typed; wc -l typed\n")
    served.start()
    see(page, "1 typed")
    page.reload()
    # The terminal ignores keys until it has shown all earlier output.
    see(page, re.compile(rf"1 typed\s*\S*{sandbox.name}:"))
    # The same for what a gateway has received, but not passed on when it ends.
    served.process.send_signal(signal.SIGSTOP)
    page.keyboard.type("echo $((200 + 34)) >> typed; wc -l typed\n")
    served.kill()
    served.start()
    see(page, "2 typed")
    page.keyboard.type("paste -s typed\n")
    see(page, re.compile(r"123\s+234"))


def test_open_pages_continue_when_the_leader_dies(
    page: Page, served: Gateway, sandbox: Sandbox, cluster: Cluster
) -> None:
    listed = page.context.new_page()
    listed.goto("/#/sandboxes")
    row(listed, sandbox.name).wait_for()
    open_terminal(page, sandbox)
    leader = cluster.leader()
    leader.kill()
    page.keyboard.type("echo $((1000 - 1))\n")
    see(page, "999")
    cluster.leader()
    served.call("POST", "sandboxes", {"name": "elected"})
    row(listed, "elected").wait_for()
    served.call("DELETE", "sandboxes/elected?force=true")
    row(listed, "elected").wait_for(state="detached")
    listed.goto("/")
    listed.get_by_text(f"The control node {leader.name} does not answer.").wait_for()
    leader.start()
    listed.get_by_text("The cluster is healthy").wait_for()


def test_files_can_be_changed(page: Page, served: Gateway, sandbox: Sandbox) -> None:
    page.goto(f"/#/sandboxes/{sandbox.id}")
    click(page, "Files", "link")
    click(page, "/")
    click(page, "etc")
    page.reload()
    page.get_by_role("button", name="passwd", exact=True).wait_for()
    page.go_back()
    page.get_by_role("button", name="workspace", exact=True).wait_for()
    page.go_back()
    expect(page.get_by_label("Directory", exact=True)).to_contain_text("workspace")

    upload = {"name": "hello.txt", "mimeType": "text/plain", "buffer": b"Hello\n"}
    page.locator("input[type=file]").set_input_files([upload])  # type: ignore[list-item]
    click(page, "hello.txt")
    editor = page.get_by_label("Text of /workspace/hello.txt")
    editor.fill("Hello, world\n")
    # Changes are not lost, however often somebody presses Escape, or with the Back button.
    questions: list[str] = []

    def refuse(dialog: Dialog) -> None:
        questions.append(dialog.message)
        dialog.dismiss()

    page.on("dialog", refuse)
    for _ in range(4):
        page.keyboard.press("Escape")
    page.remove_listener("dialog", refuse)
    assert questions == ["Close the file without saving your changes?"] * 4
    page.go_back()
    editor.wait_for(state="detached")
    page.go_forward()
    click(page, "hello.txt")
    expect(editor).to_have_value("Hello, world\n")
    editor.press("Control+s")
    page.get_by_role("dialog").wait_for(state="detached")
    path = f"sandboxes/{sandbox.id}/files?path=/workspace/hello.txt"
    assert served.call("GET", path).body == b"Hello, world\n"

    dropped = page.evaluate_handle("""() => {
      const transfer = new DataTransfer();
      transfer.items.add(new File(["dropped"], "dropped.txt"));
      return transfer;
    }""")
    page.dispatch_event(".files", "drop", {"dataTransfer": dropped})
    page.get_by_role("button", name="dropped.txt", exact=True).wait_for()
    # The page also shows what programs do.
    execs = f"sandboxes/{sandbox.id}/execs"
    served.call("POST", execs, {"argv": ["touch", "/workspace/appears"]})
    page.get_by_role("button", name="appears", exact=True).wait_for()
    click(page, "Processes", "link")
    program = page.get_by_role("row").filter(has_text="sleep 999")
    served.call("POST", execs, {"argv": ["sleep", "999"], "detach": True})
    program.filter(has_text="Running").wait_for()
    program.get_by_label(re.compile("^Actions for")).click()
    click(page, "Kill (SIGKILL)")
    program.filter(has_not_text="Running").wait_for()


def test_new_file_and_rename_do_not_replace_a_file(
    page: Page, served: Gateway, sandbox: Sandbox
) -> None:
    files = f"sandboxes/{sandbox.id}/files?path=/workspace"
    served.call("PUT", f"{files}/kept", b"kept")
    served.call("PUT", f"{files}/other", b"other")
    page.goto(f"/#/sandboxes/{sandbox.id}/files")
    for menu, action in (("More actions", "New file…"), ("Actions for other", "Rename…")):
        page.get_by_label(menu).click()
        click(page, action)
        page.get_by_label("Name", exact=True).fill("kept")
        page.keyboard.press("Enter")
        page.get_by_text("/workspace/kept exists already").wait_for()
        click(page, "Cancel")
    assert served.call("GET", f"{files}/kept").body == b"kept"
    page.get_by_label("More actions").click()
    click(page, "New file…")
    page.get_by_label("Name", exact=True).fill("new")
    page.keyboard.press("Enter")
    expect(page.get_by_label("Text of /workspace/new")).to_be_empty()


def test_command_to_copy_quotes_the_name_of_a_directory(
    page: Page, served: Gateway, sandbox: Sandbox
) -> None:
    served.call("POST", f"sandboxes/{sandbox.id}/files:makeDirectory", {"path": "/workspace/$(id)"})
    page.goto(f"/#/sandboxes/{sandbox.id}/files")
    click(page, "$(id)")
    page.get_by_text("This directory is empty").wait_for()
    command = page.locator(".command code").inner_text()
    assert command == f"prismctl cp ./file '{sandbox.name}:/workspace/$(id)/'"


def test_editor_keeps_the_line_ends_of_a_file(
    page: Page, served: Gateway, sandbox: Sandbox
) -> None:
    path = f"sandboxes/{sandbox.id}/files?path=/workspace/run.bat"
    served.call("PUT", path, b"a\r\nb\r\n")
    page.goto(f"/#/sandboxes/{sandbox.id}/files")
    click(page, "run.bat")
    page.get_by_label("Text of /workspace/run.bat").fill("a\nc\n")
    click(page, "Save")
    page.get_by_role("dialog").wait_for(state="detached")
    assert served.call("GET", path).body == b"a\r\nc\r\n"


def test_editor_takes_no_changes_while_it_saves(
    page: Page, served: Gateway, sandbox: Sandbox
) -> None:
    served.call("PUT", f"sandboxes/{sandbox.id}/files?path=/workspace/slow.txt", b"old")
    page.goto(f"/#/sandboxes/{sandbox.id}/files")
    click(page, "slow.txt")
    editor = page.get_by_label("Text of /workspace/slow.txt")
    editor.fill("new")
    served.process.send_signal(signal.SIGSTOP)
    try:
        editor.press("Control+s")
        expect(editor).not_to_be_editable()
    finally:
        served.process.send_signal(signal.SIGCONT)
    page.get_by_role("dialog").wait_for(state="detached")


def test_logs_of_a_stopped_sandbox_are_read_once_and_continue_after_a_start(
    page: Page, served: Gateway, sandbox: Sandbox
) -> None:
    own = f"sandboxes/{sandbox.id}"
    served.call("POST", f"{own}/execs", {"argv": ["echo", "before"]})
    served.call("POST", f"{own}:stop", {})
    wait_for("the stop", lambda: served.call("GET", own).json["state"] == "SANDBOX_STATE_STOPPED")
    with page.expect_websocket(lambda socket: "/logs" in socket.url) as opened:
        page.goto(f"/#/{own}/logs")
    assert "follow=false" in opened.value.url
    expect(page.get_by_label("Output", exact=True)).to_contain_text("before")
    click(page, "Start")
    page.get_by_role("heading").filter(has_text="Ready").wait_for()
    served.call("POST", f"{own}/execs", {"argv": ["echo", "after"]})
    expect(page.get_by_label("Output", exact=True)).to_contain_text("after")


def test_page_follows_the_project_in_its_address_and_leaves_a_deleted_one(
    page: Page, served: Gateway
) -> None:
    served.call("POST", "projects", {"name": "other"})
    served.call("POST", "secrets", {"name": "OF_DEFAULT", "value": "value"})
    page.goto("/#/secrets?project=default")
    page.get_by_text("OF_DEFAULT").wait_for()
    page.goto("/#/secrets?project=other")
    page.get_by_text("There are no secrets yet").wait_for()
    served.call("DELETE", "projects/other")
    page.get_by_text("OF_DEFAULT").wait_for()
    assert "project=" not in page.url
    served.call("DELETE", "secrets/OF_DEFAULT")


def test_secret_with_several_lines_is_not_joined_into_one(page: Page) -> None:
    page.goto("/#/secrets")
    click(page, "New secret")
    page.evaluate("navigator.clipboard.writeText('first\\nsecond')")
    page.get_by_label("Value").press("Control+v")
    page.get_by_text("This field takes only one line").wait_for()
    expect(page.get_by_label("Value")).to_have_value("")


#: A page in a sandbox that tries to use the console.
HOSTILE_PAGE = Path(__file__).with_name("hostile.html")


def test_page_in_a_sandbox_has_no_rights_of_the_console(
    page: Page, served: Gateway, sandbox: Sandbox
) -> None:
    base = f"sandboxes/{sandbox.id}"
    served.call("PUT", f"{base}/files?path=/workspace/index.html", HOSTILE_PAGE.read_bytes())
    served.call("PUT", f"{base}/files?path=/workspace/own.js", b"window.isOwn = true")
    argv = ["python3", "-m", "http.server", "8123", "-d", "/workspace"]
    served.call("POST", f"{base}/execs", {"argv": argv, "detach": True, "helper": True})
    link = f"/ports/{sandbox.id}/8123/"
    wait_for("the server", lambda: served.client.request("GET", link).status == 200)

    visited = page.context.new_page()
    visited.goto(link)
    visited.wait_for_function('() => document.title !== "tries"')
    assert visited.title() == "own script"
    # The console allows scripts of its host, but the gateway refuses those of sandboxes.
    outcome = page.evaluate(
        """(source) => new Promise((resolve) => {
          const script = document.createElement("script");
          script.src = source;
          script.onload = () => resolve("it runs");
          script.onerror = () => resolve("refused");
          document.head.append(script);
        })""",
        f"{link}own.js",
    )
    assert outcome == "refused"


def test_sandbox_can_be_forked_with_the_keyboard(
    page: Page, served: Gateway, sandbox: Sandbox
) -> None:
    path = f"sandboxes/{sandbox.id}/files?path=/workspace/hello.txt"
    served.call("PUT", path, b"Hello\n")
    page.goto(f"/#/sandboxes/{sandbox.id}")
    page.get_by_label("Port", exact=True).fill("8000")
    with page.context.expect_page() as opened:
        click(page, "Open")
    opened.value.close()
    page.get_by_label("Actions for port 8000").click()
    click(page, "Make it public")
    page.get_by_text("public", exact=True).wait_for()
    page.get_by_label(f"Actions for {sandbox.name}").focus()
    for key in ("ArrowDown", "ArrowDown", "ArrowDown", "Enter"):
        page.keyboard.press(key)
    page.get_by_role("heading", name=f"Fork {sandbox.name}").wait_for()
    page.keyboard.type("copied\n")
    page.get_by_role("heading", name="copied Ready").wait_for()
    # It has the files, but not the public ports.
    assert not served.call("GET", "sandboxes/copied").json["spec"]["labels"]
    copied = served.call("GET", "sandboxes/copied/files?path=/workspace/hello.txt")
    assert copied.body == b"Hello\n"
    page.get_by_label("Actions for copied").click()
    click(page, "Delete…")
    click(page, "Delete")
    page.get_by_role("link", name="copied").wait_for(state="detached")


def test_many_sandboxes_can_be_deleted(page: Page, served: Gateway, sandbox: Sandbox) -> None:
    page.goto("/#/sandboxes")
    page.get_by_label("Search by name").fill("huge")
    page.get_by_text("No sandbox matches").wait_for()
    spec = {"limits": {"memoryBytes": str(2**42)}}  # no node can reserve its part
    names = ["huge-1", "huge-2", "huge-3"]
    requests = [{"name": name, "spec": spec} for name in names]
    served.call("POST", "sandboxes:batchCreate", {"requests": requests})
    page.get_by_text("too small").nth(2).wait_for()
    # They were created at the same moment, and have changed since. The newest is still the first.
    expect(page.locator("tbody td:first-child a")).to_have_text(names[::-1])
    page.get_by_label("Select huge-1").check()
    page.get_by_role("button", name="Delete 1…").wait_for()
    page.get_by_label("Select all").check()
    click(page, "Delete 3…")
    click(page, "Delete")
    click(page, "Show all sandboxes", "link")
    row(page, sandbox.name).wait_for()
    expect(page.get_by_label("Search by name")).to_have_value("")


def test_page_of_images_shows_the_data_of_each_node(page: Page, served: Gateway) -> None:
    page.goto("/#/images")
    data = page.get_by_role("region", name="Data on the nodes")
    expect(data).to_contain_text(re.compile(r"Registries.*Other nodes.*Programs waited"))
    expect(data.locator("tbody tr").first).to_contain_text(re.compile(r" of [1-9].*\d\.\d s"))


def test_changes_of_a_sandbox_and_of_a_snapshot_show_their_lines(
    page: Page, served: Gateway, sandbox: Sandbox
) -> None:
    served.call("PUT", f"sandboxes/{sandbox.id}/files?path=/tmp/plan", b"first\n")
    served.call("POST", "snapshots", {"sandbox": sandbox.id, "name": "planned"})
    served.call("PUT", f"sandboxes/{sandbox.id}/files?path=/tmp/plan", b"<b>second</b>\n")
    page.goto(f"/#/sandboxes/{sandbox.id}")
    click(page, "Changes", "link")
    page.get_by_role("row", name="Added /tmp/plan").wait_for()
    page.get_by_label("Since").select_option("planned")
    page.get_by_role("row", name="Changed /tmp/plan").wait_for()
    click(page, "/tmp/plan")
    expect(page.locator("pre")).to_contain_text("-first\n+<b>second</b>")
    page.goto("/#/snapshots")
    click(page, "planned", "link")
    click(page, "/tmp/plan")
    expect(page.locator("pre")).to_contain_text("+first")
    served.call("DELETE", "snapshots/planned")


def test_pages_are_accessible(page: Page, sandbox: Sandbox) -> None:
    own = f"sandboxes/{sandbox.id}"
    for path in ("", own, f"{own}/files", f"{own}/changes", "images", "tokens"):
        page.goto(f"/#/{path}")
        page.locator("h1").first.wait_for()
        page.locator(".loading").wait_for(state="detached")
        check_accessible(page)


def test_people_sign_in_and_see_what_they_may_do(page: Page, served: Gateway) -> None:
    """The last test of this file: from the first token on, everybody needs one."""
    token = served.call("POST", "tokens", {"name": "me", "role": "ROLE_OPERATOR"}).json["secret"]
    page.goto("/")
    page.get_by_label("Token").wait_for()
    # A link signs in after a question, and the address keeps no secret.
    page.goto(f"/#token={token}")
    page.get_by_role("button", name="Sign in as me").wait_for()
    page.reload()
    click(page, "Sign in as me")
    page.get_by_text("The cluster is healthy").wait_for()
    assert token not in page.url

    click(page, "Tokens", "link")
    click(page, "New token")
    page.get_by_label("Name", exact=True).fill("reader")
    page.get_by_label("Role").select_option("ROLE_VIEWER")
    click(page, "Create")
    secret = page.locator(".health code").inner_text()
    # A new secret for the session's own token would end the session before anybody could copy it.
    page.get_by_label("Actions for me").click()
    click(page, "New secret…")
    click(page, "Replace")
    page.get_by_text("You are signed in with this token").wait_for()
    click(page, "Cancel")
    # A link does not replace the session by itself.
    page.goto(f"/#token={secret}")
    page.get_by_role("heading", name="Sign in as reader?").wait_for()
    assert page.request.get("/session").json()["caller"]["name"] == "me"
    click(page, "Stay signed in as me")
    # A token of another project can have the same name.
    headers = {"authorization": f"Bearer {token}"}
    served.client.request("POST", "/v1/projects", {"name": "team"}, headers=headers)
    body = {"name": "me", "role": "ROLE_USER", "project": "team"}
    namesake = served.client.request("POST", "/v1/tokens", body, headers=headers).json["secret"]
    page.goto(f"/#token={namesake}")
    page.get_by_role("heading", name="Sign in as me?").wait_for()
    click(page, "Stay signed in as me")
    page.get_by_text("The cluster is healthy").wait_for()
    with page.expect_event("load"):
        click(page, "Sign out")

    # A viewer sees sandboxes, and no buttons that would fail, although an operator has worked in
    # another project before.
    page.get_by_label("Token").wait_for()
    page.evaluate('sessionStorage.setItem("prism-project", "other")')
    page.get_by_label("Token").fill(secret)
    click(page, "Sign in")
    click(page, "Sandboxes", "link")
    page.get_by_text("There are no sandboxes yet").wait_for()
    assert page.get_by_role("button", name="New sandbox").count() == 0
    assert page.get_by_role("link", name="Tokens").count() == 0
    assert page.get_by_role("link", name="Secrets").count() == 0
    page.evaluate('sessionStorage.setItem("draft of reader", "secret")')
    page.reload()
    page.get_by_text("There are no sandboxes yet").wait_for()
    assert page.evaluate('"draft of reader" in sessionStorage')

    tokens = served.client.request("GET", "/v1/tokens", headers=headers).json["tokens"]
    [reader] = (each["id"] for each in tokens if each["name"] == "reader")
    served.client.request("DELETE", f"/v1/tokens/{reader}", headers=headers)
    page.get_by_text("Your session has ended").wait_for()
    click(page, "Sign in with Example", "link")
    page.get_by_text("alice@example.org").wait_for()
    click(page, "Cluster", "link")
    page.get_by_text("The cluster is healthy").wait_for()
    # Somebody else has signed in.
    assert not page.evaluate('"draft of reader" in sessionStorage')
