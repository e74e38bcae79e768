"""The REST API of a gateway."""

import base64
import http.client
import io
import json
import re
import socket
import tarfile
from collections.abc import Iterator
from typing import Any

import pytest

from prism_daemon_base.tokens import create_token
from prism_formats.archive.entry import END, Entry, Kind, encode
from tests import needs
from tests.integration.gateway.sockets import SocketClient
from tests.rigs.gateway import Answer, GatewayClient
from tests.rigs.shared import SharedDaemons
from tests.rigs.waiting import wait_for


@pytest.fixture(scope="module")
def sandbox(gateway: GatewayClient) -> str:
    """Path of a sandbox."""
    request = {"name": "rest", "waitUntil": "WAIT_UNTIL_READY"}
    made = gateway.request("POST", "/v1/sandboxes", request)
    assert made.json["state"] == "SANDBOX_STATE_READY"
    return "/v1/sandboxes/rest"


def events(answer: Answer) -> Iterator[tuple[dict[str, str], Any]]:
    """Yield the fields of each event, with its data."""
    assert answer.headers["content-type"] == "text/event-stream"
    for block in answer.body.decode().split("\n\n")[:-1]:
        fields = dict(line.split(": ", 1) for line in block.splitlines() if line != ":")
        if fields:
            yield fields, json.loads(fields["data"])


def output(messages: list[Any]) -> bytes:
    parts = [each["output"]["data"] for each in messages if "output" in each]
    return b"".join(map(base64.b64decode, parts))


def test_sandboxes_are_created_listed_changed_and_deleted(gateway: GatewayClient) -> None:
    path = "/v1/sandboxes/life"
    made = gateway.request(
        "POST", "/v1/sandboxes", {"name": "life", "spec": {"labels": {"a": "b"}}}
    )
    assert made.status == 200
    wrong = gateway.request("POST", "/v1/sandboxes", {"spec": {"limits": {"cpu": 1}}})
    assert wrong.json["error"]["message"] == "spec.limits.cpu: there is no such field"
    changed = gateway.request("PATCH", path, {"labels": {"a.example/c": "d"}})
    assert changed.json["spec"]["labels"] == {"a": "b", "a.example/c": "d"}
    for selector in ("labelSelector.a.example/c=d", "labelSelector%5Ba.example/c%5D=d"):
        listed = gateway.request("GET", f"/v1/sandboxes?page_size=5&{selector}").json
        assert [each["name"] for each in listed["sandboxes"]] == ["life"]
    assert gateway.request("DELETE", f"{path}?force=true&wait=true").status == 200
    gone = gateway.request("GET", path)
    assert gone.status == 404
    assert gone.json["error"]["status"] == "NOT_FOUND"
    assert gone.json["error"]["reason"] == gone.json["error"]["details"][0]["reason"] == "NOT_FOUND"


def test_a_sandbox_that_no_node_can_run_leaves_its_name_free(gateway: GatewayClient) -> None:
    request = {"name": "large", "waitUntil": "WAIT_UNTIL_READY"}
    too_large = request | {"spec": {"limits": {"memoryBytes": str(4000 << 30)}}}
    for path, body in (("", too_large), (":batchCreate", {"requests": [too_large]})):
        refused = gateway.request("POST", f"/v1/sandboxes{path}", body)
        assert b"NO_SUITABLE_NODE" in refused.body
    assert gateway.request("POST", "/v1/sandboxes", request).status == 200
    gateway.request("DELETE", "/v1/sandboxes/large?force=true&wait=true")


def test_call_that_waits_ends_with_its_client(gateway: GatewayClient) -> None:
    gateway.request("POST", "/v1/projects", {"name": "small", "quota": {"sandboxes": 1}})
    headers = {"Prism-Project": "small", "Prism-Timeout": "25"}
    request = {"name": "first", "waitForQuota": True}
    assert gateway.request("POST", "/v1/sandboxes", request, headers).status == 200

    def has_open_requests(count: int) -> bool:
        sample = f'prism_gateway_open_requests{{service="rest"}} {count}.0'
        return sample.encode() in gateway.request("GET", "/metrics").body

    wait_for("earlier requests have ended", lambda: has_open_requests(0))
    # This one would get the place of the first, if its client had not gone.
    connection = http.client.HTTPConnection(gateway.address, timeout=30)
    connection.request("POST", "/v1/sandboxes", json.dumps(request | {"name": "second"}), headers)
    wait_for("the gateway has the request", lambda: has_open_requests(1))
    connection.close()
    wait_for("the gateway has given it up", lambda: has_open_requests(0), timeout_s=20)
    path = "/v1/sandboxes/first?force=true&wait=true"
    assert gateway.request("DELETE", path, None, headers).status == 200
    made = gateway.request("POST", "/v1/sandboxes", request | {"name": "third"}, headers)
    assert made.json["name"] == "third"
    gateway.request("DELETE", "/v1/sandboxes/third?force=true&wait=true", None, headers)
    assert gateway.request("DELETE", "/v1/projects/small").status == 200


def test_command_sends_its_output_as_events(gateway: GatewayClient, sandbox: str) -> None:
    script = "cat; echo error >&2; exit 3"
    start = {"argv": ["sh", "-c", script], "stdin": True}
    requests = [{"start": start}, {"stdin": base64.b64encode(b"hi\n").decode()}, {"stdinEof": {}}]
    ended = list(events(gateway.request("POST", f"{sandbox}/execs", requests)))
    assert output([data for _, data in ended]) == b"hi\nerror\n"
    usage = ended[-2][1]["exit"].pop("usage", None)
    if needs.cgroups.is_met:
        assert usage["peakMemoryBytes"] > 0
    assert ended[-2][1] == {"exit": {"exitCode": 3, "signal": 0, "reason": "", "step": 0}}
    assert ended[-1] == ({"event": "end", "data": '{"end": true}'}, {"end": True})
    # A client that has seen the first line continues after it.
    attach = f"{sandbox}/execs/{ended[0][1]['started']['execId']}:attach"
    rest = events(gateway.request("GET", attach, None, {"Last-Event-ID": "3"}))
    assert output([data for _, data in rest]) == b"error\n"


def test_commands_share_a_shell_session(gateway: GatewayClient, sandbox: str) -> None:
    for text, expected in (("cd /etc", b""), ("pwd", b"/etc\n")):
        answer = gateway.request("POST", f"{sandbox}/execs", {"session": "main", "command": text})
        assert output([data for _, data in events(answer)]) == expected


def test_one_request_id_is_in_the_audit_logs_of_control_node_and_agent(
    gateway: GatewayClient, sandbox: str, shared: SharedDaemons
) -> None:
    headers = {"X-Request-Id": "trace-1", "X-Forwarded-For": "192.0.2.7"}
    requests = [{"start": {"argv": ["echo", "a-private-argument"]}}]
    answer = gateway.request("POST", f"{sandbox}/execs", requests, headers)
    assert answer.headers["x-request-id"] == "trace-1"
    found = gateway.request("GET", sandbox).json
    for log in map(shared.audit_log, ("control", found["nodeName"])):
        wait_for("the line", lambda log=log: re.search("trace-1.*\n", log.read_text()))
        assert "a-private-argument" not in log.read_text()
        line = json.loads(re.findall(".*trace-1.*", log.read_text())[0])
        assert line["request_id"] == "trace-1"
        assert line["method"].rpartition("/")[2] == "Exec"
        assert line["http_client"] == "192.0.2.7, 127.0.0.1"
        assert found["id"] in line["target"].values()
    assert gateway.request("GET", "/healthz").headers["x-request-id"] not in ("", "trace-1")


def test_watch_continues_after_the_last_event(gateway: GatewayClient, sandbox: str) -> None:
    revision = gateway.request("GET", "/v1/sandboxes").json["revision"]
    gateway.request("PATCH", sandbox, {"labels": {"seen": "yes"}})
    head = f"GET /v1/sandboxes:watch HTTP/1.1\r\nHost: {gateway.address}\r\n"
    host, _, port = gateway.address.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=30) as connection:
        connection.sendall(f"{head}Last-Event-ID: {revision}\r\n\r\n".encode())
        received = b""
        while b'"seen": "yes"' not in received:
            received += connection.recv(65536)
    assert b"\nid: " in received


def test_patch_sets_and_removes_the_start_command_and_the_ttl(gateway: GatewayClient) -> None:
    request = {"name": "patched", "spec": {"ttl": "3600s"}, "waitUntil": "WAIT_UNTIL_READY"}
    assert "expireTime" in gateway.request("POST", "/v1/sandboxes", request).json
    path = "/v1/sandboxes/patched"
    start = {"args": ["sleep", "900"]}
    changes = {"startCommand": start, "idleTimeout": "600s", "onIdle": "ON_IDLE_STOP", "ttl": "0s"}
    assert "expireTime" not in gateway.request("PATCH", path, changes).json
    settings = gateway.request("GET", f"{path}?withUsage=true").json["usage"]["settings"]
    assert settings["startCommand"]["args"] == start["args"]
    assert settings["idleTimeout"] == "600s"
    changed = gateway.request("PATCH", path, {"removeStartCommand": True, "idleTimeout": "0s"})
    assert not {"startCommand", "idleTimeout"} & changed.json["spec"].keys()
    gateway.request("DELETE", path)


def test_archives_have_set_id_bits_only_on_request(gateway: GatewayClient, sandbox: str) -> None:
    archive = encode(Entry(b"su", Kind.FILE, 0o6755)) + END
    gateway.request("PUT", f"{sandbox}/archive?path=/tmp&keepOwners=true", archive)
    gateway.request("POST", "/v1/snapshots", {"sandbox": "rest", "name": "set-id"})
    for source in (sandbox, "/v1/snapshots/set-id"):
        for option, mode in (("", 0o755), ("&withPrivileges=true", 0o6755)):
            answer = gateway.request("GET", f"{source}/archive?path=/tmp/su&name=su{option}")
            with tarfile.open(fileobj=io.BytesIO(answer.body)) as tar:
                assert tar.getmember("su").mode == mode
    gateway.request("DELETE", "/v1/snapshots/set-id")


def test_files_and_archives_are_plain_bytes(gateway: GatewayClient, sandbox: str) -> None:
    content = bytes(range(256)) * 10_000
    written = gateway.request("PUT", f"{sandbox}/files?path=/tmp/a+%C3%BC&mode=384", content)
    assert written.json["sizeBytes"] == len(content)
    read = gateway.request("GET", f"{sandbox}/files?path=/tmp/a+%C3%BC")
    assert read.body == content
    # A browser must not show it as a page of the gateway.
    assert read.headers["content-disposition"] == "attachment"
    assert read.headers["content-security-policy"].startswith("sandbox")
    gateway.request("POST", f"{sandbox}/files:makeDirectory", {"path": "/tmp/copy"})
    archive = gateway.request("GET", f"{sandbox}/archive?path=/tmp/a+%C3%BC&name=c").body
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        assert tar.getnames() == ["c"]
    assert gateway.request("PUT", f"{sandbox}/archive?path=/tmp/copy", archive).json["files"] == 1
    copied = gateway.request("GET", f"{sandbox}/files:stat?path=/tmp/copy/c").json
    assert copied["sizeBytes"] == len(content)
    assert copied["mode"] == 0o600
    missing = gateway.request("GET", f"{sandbox}/files?path=/tmp/none")
    assert missing.status == 404
    assert b"FILE_NOT_FOUND" in missing.body


def test_changes_and_the_files_of_snapshots_can_be_read(
    gateway: GatewayClient, sandbox: str
) -> None:
    name = sandbox.rpartition("/")[2]
    gateway.request("PUT", f"{sandbox}/files?path=/srv/plan", b"first\n")
    gateway.request("POST", "/v1/snapshots", {"sandbox": name, "name": "planned"})
    gateway.request("PUT", f"{sandbox}/files?path=/srv/plan", b"second\n")
    query = f"sandbox={name}&since=planned&path=/srv"
    assert b'"CHANGE_TYPE_CHANGED"' in gateway.request("GET", f"/v1/changes?{query}").body
    assert gateway.request("GET", f"/v1/changes/data?{query}").body.endswith(b"-first\n+second\n")
    assert gateway.request("GET", "/v1/snapshots/planned/files?path=/srv/plan").body == b"first\n"
    listed = gateway.request("GET", "/v1/snapshots/planned/files:list?path=/srv").json
    assert [each["path"] for each in listed["files"]] == ["/srv/plan"]
    gateway.request("DELETE", "/v1/snapshots/planned")
    assert gateway.request("GET", f"/v1/changes?{query}").status == 404


def test_terminal_continues_after_its_client_was_gone(gateway: GatewayClient, sandbox: str) -> None:
    start = {"argv": ["sh"], "terminal": {"rows": 24, "columns": 80}, "stdin": True}
    seen = b""
    with SocketClient(gateway.address, f"{sandbox}/execs?binary=true") as terminal:
        terminal.send({"start": start})
        exec_id = terminal.receive()["started"]["execId"]
        terminal.send(b"echo $((6*7))\n")
        while b"42\r\n" not in seen:
            seen += terminal.receive()
    with SocketClient(gateway.address, f"{sandbox}/execs/{exec_id}:attach") as terminal:
        terminal.send({"start": {"afterSequence": len(seen)}})
        terminal.send({"resize": {"rows": 30, "columns": 100}})
        terminal.send({"stdin": base64.b64encode(b"stty size; exit 5\n").decode()})
        messages = list(iter(terminal.receive, None))
        assert terminal.close_code == 1000
    assert b"42\r\n" not in output(messages)
    assert b"30 100\r\n" in output(messages)
    assert messages[-1]["exit"]["exitCode"] == 5


def test_websocket_reports_errors_as_a_message(gateway: GatewayClient, sandbox: str) -> None:
    for message, code in (
        ({"start": {"argv": ["no-such-program"]}}, 1000),
        ({"start": {}}, 4400),
        ({"stdin": "aGk="}, 4400),
        (b"text", 4400),
    ):
        with SocketClient(gateway.address, f"{sandbox}/execs") as terminal:
            terminal.send(message)
            last = list(iter(terminal.receive, None))[-1]
            assert terminal.close_code == code
            assert ("error" in last) == (code != 1000)
    for path, status in (("/session", 400), ("/metrics", 404)):
        with SocketClient(gateway.address, path) as other:
            assert other.status == status


def test_watches_are_websockets_too(gateway: GatewayClient, sandbox: str) -> None:
    with SocketClient(gateway.address, f"{sandbox}/execs:watch") as watch:
        known = {each["execId"] for each in watch.receive().get("execs", ())}
        gateway.request("POST", f"{sandbox}/execs", {"argv": ["echo", "watched"]})
        seen: list[Any] = []
        while not seen or seen[-1].get("running"):
            seen += watch.receive().get("execs", ())
        assert seen[-1]["argv"] == ["echo", "watched"]
        assert known.isdisjoint(each["execId"] for each in seen)
    with SocketClient(gateway.address, "/v1/sandboxes/none/execs:watch") as watch:
        assert watch.receive()["error"]["code"] == 404
        assert watch.receive() is None
        assert watch.close_code == 4404


def test_messages_of_websockets_cannot_be_compressed(gateway: GatewayClient) -> None:
    # Otherwise an unauthenticated client could stop the gateway for seconds with a few bytes.
    headers = {
        "Connection": "Upgrade",
        "Upgrade": "websocket",
        "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
        "Sec-WebSocket-Extensions": "permessage-deflate",
    }
    answer = gateway.request("GET", "/v1/cluster:watch", None, headers)
    assert answer.status == 101
    assert "sec-websocket-extensions" not in answer.headers


def test_web_pages_cannot_use_an_open_cluster(gateway: GatewayClient, sandbox: str) -> None:
    # Everybody can write a text that looks like a token, and an open cluster accepts it.
    token = create_token()
    evil = {"Host": "evil.example"}
    for path, headers, status in (
        ("/v1/sandboxes", {"Origin": "http://evil.example"}, 403),
        ("/v1/sandboxes", evil | {"Authorization": f"Bearer {token}"}, 403),
        ("/e2b/sandboxes", evil | {"X-API-Key": token}, 403),
        # Names of sandboxes can be guessed.
        ("/ports/rest/8000/", {"Origin": "null", "Prism-Token": token}, 401),
        (
            "/",
            evil | {"E2b-Sandbox-Id": "rest", "E2b-Sandbox-Port": "80", "Prism-Token": token},
            401,
        ),
    ):
        assert gateway.request("GET", path, None, headers).status == status, (path, headers)
    with SocketClient(
        gateway.address, f"{sandbox}/execs", {"Origin": "http://evil.example"}
    ) as page:
        assert page.status == 403


def test_hostile_requests_are_refused(gateway: GatewayClient) -> None:
    assert gateway.request("POST", "/v1/sandboxes", b'{"name":"' + b"a" * (5 << 20)).status == 413
    assert gateway.request("POST", "/v1/sandboxes", b'{"spec":' * 10_000).status == 400
    two_lengths = {"Content-Length": "2", "Transfer-Encoding": "chunked"}
    assert gateway.request("GET", "/healthz", None, two_lengths).status == 400
    twice = "prism-project=a&prism-project=b"
    assert gateway.request("GET", f"/v1/sandboxes?{twice}").status == 400
    for rest in ("/%ff", "?%ff=1", "?" + "pageSize=1&" * 1000):
        assert gateway.request("GET", f"/v1/sandboxes{rest}").status == 400
    assert gateway.request("GET", "/assets/../index.html").status == 404


def test_description_and_console_are_served(gateway: GatewayClient) -> None:
    description = gateway.request("GET", "/openapi.json").json
    operation = description["paths"]["/v1/sandboxes/{sandbox}:stop"]["post"]
    assert operation["summary"] == "Ends all processes of a READY sandbox"
    page = gateway.request("GET", "/").headers
    assert "script-src 'self';" in page["content-security-policy"]
    assert gateway.request("GET", "/", None, {"If-None-Match": page["etag"]}).status == 304
