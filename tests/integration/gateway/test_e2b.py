"""The API of E2B, on a real cluster."""

import asyncio
import base64
import hashlib
import json
import socket
import urllib.parse
from pathlib import Path
from typing import Any

import pytest

from tests.integration import harness
from tests.integration.gateway.client import E2BSandbox, GatewayClient

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_a_sandbox_from_its_creation_to_its_end(gateway: GatewayClient) -> None:
    sandbox = gateway.create(metadata={"job": "1", "note": "a b"}, envVars={"WORD": "hello"})
    assert sandbox.run("whoami; pwd; echo $WORD") == (0, "user\n/home/user\nhello\n")
    assert sandbox.run("exit 3") == (3, "")
    # The file counts if the image has sudo.
    assert sandbox.run("stat -c '%a %U' /etc/sudoers.d/user") == (0, "440 root\n")
    [listed] = gateway.api("GET", "/v2/sandboxes?metadata=job%3D1").json
    assert listed["sandboxID"] == sandbox.id
    assert listed["metadata"] == {"job": "1", "note": "a b"}
    path = f"/sandboxes/{sandbox.id}"
    assert gateway.api("POST", f"{path}/pause").status == 204
    assert gateway.request("GET", "/health", headers=sandbox.headers()).status == 502
    assert gateway.api("POST", f"/v2{path}/connect", {"timeout": 60}).status == 201
    assert gateway.request("GET", "/health", headers=sandbox.headers()).status == 204
    assert gateway.api("DELETE", path).status == 204
    assert gateway.api("DELETE", path).status == 404
    gone = gateway.request("GET", "/health", headers=sandbox.headers())
    assert gone.status == 502
    assert "was not found" in gone.json["message"]


async def test_a_sandbox_is_paused_at_its_timeout_and_woken_by_the_next_command(
    gateway: GatewayClient, slack: int
) -> None:
    sandbox = gateway.create(timeout=slack, autoPause=True, autoResume={"enabled": True})
    path = f"/sandboxes/{sandbox.id}"

    def is_paused() -> bool:
        return bool(gateway.api("GET", path).json["state"] == "paused")

    await asyncio.to_thread(harness.wait_for, "the pause", is_paused)
    assert gateway.request("GET", "/health", headers=sandbox.headers()).status == 502
    assert gateway.api("GET", path).json["lifecycle"] == {"autoResume": True, "onTimeout": "pause"}
    assert sandbox.run("echo $((6 * 7))") == (0, "42\n")
    assert not is_paused()
    assert gateway.api("POST", f"{path}/timeout", {"timeout": 0}).status == 204
    await asyncio.to_thread(harness.wait_for, "the second pause", is_paused)


async def test_files_belong_to_the_user(gateway: GatewayClient) -> None:
    sandbox = gateway.create()
    headers = {**sandbox.headers(), "Content-Type": "application/octet-stream"}
    content = bytes(range(256)) * 8192
    written = gateway.request("POST", "/files?path=new/a.bin", content, headers)
    assert written.json == [{"path": "/home/user/new/a.bin", "name": "a.bin", "type": "file"}]
    assert gateway.request("GET", "/files?path=new/a.bin", headers=headers).body == content
    entry = sandbox.call("filesystem.Filesystem/Stat", path="new/a.bin").json["entry"]
    assert (entry["owner"], entry["permissions"]) == ("user", "-rw-r--r--")
    # As in E2B, a client may write everywhere. Its files belong to the user, like new directories.
    assert gateway.request("POST", "/files?path=/app/src/a.py", b"1", headers).status == 200
    assert gateway.request("POST", "/files?path=/etc/own", b"1", headers).status == 200
    assert sandbox.run("stat -c %U:%G /app /app/src/a.py /etc/own /etc")[1].split() == [
        "user:user", "user:user", "user:user", "root:root",
    ]  # fmt: skip
    for path in ("/srv2/a", "/srv2/new/../b/"):
        assert sandbox.call("filesystem.Filesystem/MakeDir", path=path).status == 200
    assert sandbox.run("touch /srv2/a/b; ls /srv2") == (0, "a\nb\n")
    sandbox.call("filesystem.Filesystem/Move", source="/etc/own", destination="/tmp/own/")
    root = {**headers, "Authorization": f"Basic {base64.b64encode(b'root:').decode()}"}
    assert gateway.request("POST", "/files?path=/tmp/roots", b"1", root).status == 200
    assert gateway.request("POST", "/files?path=/tmp/roots", b"2", headers).status == 200
    assert sandbox.run("stat -c %U:%F /tmp/own /tmp/roots")[1] == "user:regular file\n" * 2
    assert gateway.request("GET", "/files?path=none", headers=headers).status == 404
    parts = b'--x\r\nContent-Disposition: form-data; name="file"; filename="%s"\r\n\r\n%s\r\n'
    body = parts % (b"one", b"1") + parts % (b"two", b"2") + b"--x--\r\n"
    headers["Content-Type"] = "multipart/form-data; boundary=x"
    assert len(gateway.request("POST", "/files", body, headers).json) == 2
    assert sandbox.run("cat one two")[1] == "12"
    body = b'--x\r\nContent-Disposition: form-data; name="file"\r\n\r\n3\r\n--x--\r\n'
    assert gateway.request("POST", "/files?path=three", body, headers).json[0]["name"] == "three"


async def test_files_of_the_kernel_have_a_limit(gateway: GatewayClient) -> None:
    sandbox = gateway.create()
    _, pid = sandbox.run("sleep 300 >/dev/null 2>&1 & echo $!")

    def read(path: str) -> int:
        return gateway.request("GET", f"/files?path={path}", headers=sandbox.headers()).status

    assert read("/proc/uptime") == 200
    assert read(f"/proc/{pid.strip()}/pagemap") == 413  # hundreds of gigabytes
    assert read("/proc/1/environ") == 400
    made = sandbox.call("filesystem.Filesystem/MakeDir", path="/proc/1/root/tmp/a")
    assert (made.status, made.json["code"]) == (400, "failed_precondition")


async def test_files_have_metadata(gateway: GatewayClient) -> None:
    sandbox = gateway.create()
    headers = {**sandbox.headers(), "X-Metadata-Author": "mish"}
    [written] = gateway.request("POST", "/files?path=a.txt", b"1", headers).json
    assert written["metadata"] == {"author": "mish"}
    sandbox.call("filesystem.Filesystem/Move", source="a.txt", destination="dir/b.txt")
    listed = sandbox.call("filesystem.Filesystem/ListDir", path="dir").json["entries"]
    assert [each["metadata"] for each in listed] == [{"author": "mish"}]
    gateway.request("POST", "/files?path=dir/b.txt", b"2", sandbox.headers())
    replaced = sandbox.call("filesystem.Filesystem/Stat", path="dir/b.txt").json["entry"]
    assert "metadata" not in replaced


async def test_files_of_a_volume_are_there_without_a_sandbox(gateway: GatewayClient) -> None:
    volume = gateway.api("POST", "/volumes", {"name": "notes"}).json
    contents = f"/e2b/volumecontent/{volume['volumeID']}"
    headers = {"Authorization": f"Bearer {volume['token']}"}
    written = gateway.request("PUT", f"{contents}/file?path=a.txt&uid=7&mode=384", b"hi", headers)
    assert written.status == 201, written.body
    assert (written.json["path"], written.json["uid"], written.json["mode"]) == ("/a.txt", 7, 0o600)
    sandbox = gateway.create(volumeMounts=[{"name": "notes", "path": "/mnt/notes"}])
    found = sandbox.run("echo new > /mnt/notes/b.txt; ls /mnt/notes")
    assert found == (0, "a.txt\nb.txt\n")
    read = gateway.request("GET", f"{contents}/file?path=/b.txt", headers=headers)
    assert read.body == b"new\n"
    listed = gateway.request("GET", f"{contents}/dir?path=/", headers=headers).json
    assert [each["name"] for each in listed] == ["a.txt", "b.txt"]
    stranger = {"Authorization": "Bearer x"}
    assert gateway.request("GET", f"{contents}/dir?path=/", headers=stranger).status == 401
    assert gateway.api("DELETE", f"/sandboxes/{sandbox.id}").status == 204
    path = f"/volumes/{volume['volumeID']}"
    harness.wait_for("the volume is free", lambda: gateway.api("DELETE", path).status == 204)
    assert gateway.api("GET", path).status == 404


async def test_input_reaches_a_command_that_another_request_has_started(
    gateway: GatewayClient,
) -> None:
    sandbox = gateway.create()
    process = {"cmd": "/bin/cat", "args": []}
    start = asyncio.gather(
        asyncio.to_thread(sandbox.stream, "process.Process/Start", process=process)
    )
    running: list[dict[str, int]] = []
    while not running:
        listed = await asyncio.to_thread(sandbox.call, "process.Process/List")
        running = listed.json["processes"]
    selector = {"pid": running[0]["pid"]}
    data = base64.b64encode(b"typed").decode()
    sent = sandbox.call("process.Process/SendInput", process=selector, input={"stdin": data})
    assert sent.status == 200
    assert sandbox.call("process.Process/CloseStdin", process=selector).status == 200
    [messages] = await start
    assert {"event": {"data": {"stdout": data}}} in messages
    assert sandbox.call("process.Process/CloseStdin", process=selector).status == 404


async def test_a_token_opens_only_its_own_sandbox(gateway: GatewayClient) -> None:
    one, other = gateway.create(), gateway.create()
    assert one.call("process.Process/List").status == 200
    for token in (one.token, ""):
        thief = E2BSandbox(gateway, other.id, token)
        assert thief.call("process.Process/List").status == 401
        assert gateway.request("GET", "/files?path=x", headers=thief.headers()).status == 401
    assert gateway.request("GET", "/e2b/sandboxes").status == 401


async def test_a_port_of_a_sandbox_is_reached_by_host_and_by_header(
    gateway: GatewayClient,
) -> None:
    sandbox = gateway.create()
    server = "mkdir www && cd www && echo hi > a.txt && python3 -m http.server 8000 >/dev/null 2>&1"
    sandbox.run(f"({server}) & until curl -s localhost:8000; do sleep .1; done")
    by_host = {"Host": f"8000-{sandbox.id}.localhost"}
    for headers in (by_host, sandbox.headers(8000)):
        answer = gateway.request("GET", "/a.txt?x=1", headers=headers)
        assert (answer.status, answer.body) == (200, b"hi\n")
    closed = gateway.request("GET", "/", headers=sandbox.headers(8001))
    assert closed.status == 502
    assert "port is not open" in closed.json["message"]
    assert gateway.request("GET", "/", headers={"Host": "8000-web.localhost"}).status == 401


async def test_a_signed_url_needs_no_token(gateway: GatewayClient) -> None:
    gateway.create()  # the gateway must find the right one
    sandbox = gateway.create()
    sandbox.run("echo content > a.txt")
    text = f"a.txt:read::{sandbox.token}"
    digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).rstrip(b"=").decode()
    query = urllib.parse.urlencode({"path": "a.txt", "signature": f"v1_{digest}"})
    assert gateway.request("GET", f"/files?{query}").body == b"content\n"
    assert gateway.request("GET", f"/files?{query}&username=root").status == 401


async def test_code_keeps_its_variables(gateway: GatewayClient) -> None:
    sandbox = gateway.create()

    def run(code: str) -> list[dict[str, Any]]:
        answer = gateway.request("POST", "/execute", {"code": code}, sandbox.headers(49999))
        return [json.loads(line) for line in answer.body.splitlines()]

    assert run("x = 6")[-1] == {"type": "number_of_executions", "execution_count": 1}
    *events, last = run("print(x)\nx * 7")
    assert {each["type"]: each["text"] for each in events} == {"stdout": "6\n", "result": "42"}
    assert last["type"] == "number_of_executions"
    assert run("1 / 0")[0]["name"] == "ZeroDivisionError"

    # The URL of a port contains the id. It must not be enough to run code.
    known = {"Host": f"49999-{sandbox.id}.localhost"}
    for path in ("/execute", "/contexts/../execute", "//execute"):
        answer = gateway.request("POST", path, {"code": "1"}, known)
        assert answer.status in (401, 404), path


async def test_release_1_runs_code_without_a_token(gateway: GatewayClient) -> None:
    key = {"X-API-Key": "e2b_00", "User-Agent": "e2b-js-sdk/1.13.2"}
    for fields, status in (({}, 200), ({"secure": True}, 401)):
        made = gateway.request("POST", "/e2b/sandboxes", {"templateID": "base", **fields}, key)
        host = {"Host": f"49999-{made.json['sandboxID']}.localhost"}
        answer = gateway.request("POST", "/execute", {"code": "6 * 7"}, host)
        assert answer.status == status
        host = {"Host": f"49983-{made.json['sandboxID']}.localhost"}
        assert gateway.request("GET", "/files?path=/etc/passwd", headers=host).status == 401


async def test_ports_of_a_private_sandbox_need_a_token(gateway: GatewayClient) -> None:
    network = {"allowPublicTraffic": False, "maskRequestHost": "own.example.org:${PORT}"}
    sandbox = gateway.create(network=network)
    described = gateway.api("GET", f"/sandboxes/{sandbox.id}").json["network"]
    assert described == {"allowOut": [], "denyOut": ["0.0.0.0/0"], **network}
    connected = gateway.api("POST", f"/v2/sandboxes/{sandbox.id}/connect", {}).json
    headers = sandbox.headers(8000)
    assert gateway.request("GET", "/", headers=headers).status == 403
    headers["E2B-Traffic-Access-Token"] = connected["trafficAccessToken"]
    assert gateway.request("GET", "/", headers=headers).status == 502
    server = (
        "import http.server as h\n"
        "class H(h.BaseHTTPRequestHandler):\n"
        "  def do_GET(self):\n"
        "    self.send_response(200)\n"
        "    self.end_headers()\n"
        "    self.wfile.write(dict(self.headers.items())['Host'].encode())\n"
        "h.HTTPServer(('', 8000), H).serve_forever()"
    )
    gateway.request("POST", "/files?path=s.py", server.encode(), sandbox.headers())
    sandbox.run("python3 s.py >/dev/null 2>&1 & until curl -s localhost:8000; do sleep .1; done")
    assert gateway.request("GET", "/", headers=headers).body == b"own.example.org:8000"


async def test_changes_of_a_directory_are_fetched(gateway: GatewayClient) -> None:
    sandbox = gateway.create()
    made = sandbox.call("filesystem.Filesystem/CreateWatcher", path=".").json
    sandbox.run("touch new.txt")
    events: list[dict[str, str]] = []
    while not events:
        events = sandbox.call("filesystem.Filesystem/GetWatcherEvents", **made).json["events"]
    assert events[0] == {"name": "new.txt", "type": "EVENT_TYPE_CREATE"}
    assert sandbox.call("filesystem.Filesystem/RemoveWatcher", **made).status == 200
    assert sandbox.call("filesystem.Filesystem/GetWatcherEvents", **made).status == 404


async def test_a_websocket_reaches_a_program(gateway: GatewayClient) -> None:
    pytest.importorskip("wsproto")
    from wsproto import ConnectionType, WSConnection
    from wsproto.events import AcceptConnection, Request, TextMessage

    sandbox = gateway.create()
    server = Path(__file__).with_name("echo_server.py").read_bytes()
    gateway.request("POST", "/files?path=echo.py", server, sandbox.headers())
    sandbox.run("python3 echo.py >/dev/null 2>&1 & until curl -s localhost:8000; do sleep .1; done")
    host, port = gateway.address.split(":")
    client = WSConnection(ConnectionType.CLIENT)
    with socket.create_connection((host, int(port)), timeout=30) as connection:

        def receive() -> Any:
            while True:
                for event in client.events():
                    return event
                client.receive_data(connection.recv(65536))

        name = f"8000-{sandbox.id}.localhost"
        connection.sendall(client.send(Request(host=name, target="/chat?x=1")))
        assert isinstance(receive(), AcceptConnection)
        for text in ("hello", "world"):
            connection.sendall(client.send(TextMessage(text)))
            message = receive()
            assert isinstance(message, TextMessage)
            assert message.data == f"/chat?x=1 {text}"


async def test_the_code_interpreter_runs_before_its_first_request(gateway: GatewayClient) -> None:
    sandbox = gateway.create(templateID="code-interpreter-v1")
    health = "urllib.request.urlopen('http://127.0.0.1:49999/health').status"
    assert sandbox.run(f'python3 -c "import urllib.request; print({health})"') == (0, "200\n")
    headers = sandbox.headers(port=49999)
    assert gateway.request("POST", "/execute", {"code": "x = 6"}, headers).status == 200
    lines = gateway.request("POST", "/execute", {"code": "x * 7"}, headers).body.splitlines()
    assert [json.loads(line).get("text") for line in lines] == ["42", None]
