"""Speaks the protocol of E2B's SDKs, with the standard library only."""

import base64
import contextlib
import http.client
import json
import struct
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

from tests.rigs import forks, programs
from tests.rigs.ports import free_port
from tests.rigs.waiting import WAIT_S, wait_for


@dataclass
class Answer:
    """An answer to a request."""

    status: int
    body: bytes
    headers: dict[str, str] = field(default_factory=dict)
    cookies: list[str] = field(default_factory=list)

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class GatewayClient:
    """Sends requests to a gateway."""

    def __init__(self, address: str) -> None:
        self.address = address
        #: The process of the gateway, if a test has started it.
        self.pid = 0
        #: For requests that have no headers of their own.
        self.headers: dict[str, str] = {}

    def is_ready(self) -> bool:
        try:
            return self.request("GET", "/readyz").status == 200
        except OSError:
            return False

    def request(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> Answer:
        """Send a request. A body that is not bytes is sent as JSON."""
        connection = http.client.HTTPConnection(self.address, timeout=60)
        data = body if body is None or isinstance(body, bytes) else json.dumps(body)
        try:
            connection.request(method, path, data, headers or self.headers)
            reply = connection.getresponse()
            named = {name.lower(): value for name, value in reply.getheaders()}
            cookies = reply.headers.get_all("set-cookie", [])
            return Answer(reply.status, reply.read(), named, cookies)
        finally:
            connection.close()

    def run_code(self, language: str, code: str) -> Any:
        """Trade the token in `headers` for a credential, and return the result of /run_code."""
        url = self.request("POST", "/run_code/url").body
        credential = base64.b64encode(url.partition(b"//")[2].partition(b"@")[0]).decode()
        headers = {"Authorization": f"Basic {credential}"}
        return self.request("POST", "/run_code", {"language": language, "code": code}, headers).json

    def api(self, method: str, path: str, body: Any = None) -> Answer:
        """Call the REST API."""
        return self.request(method, f"/e2b{path}", body, {"X-API-Key": "e2b_00"})

    def create(self, **fields: Any) -> "E2BSandbox":
        made = self.api("POST", "/v2/sandboxes", {"templateID": "base", **fields})
        assert made.status == 201, made.body
        return E2BSandbox(self, made.json["sandboxID"], made.json["envdAccessToken"])


@dataclass
class E2BSandbox:
    """A sandbox as E2B's SDKs see it."""

    gateway: GatewayClient
    id: str
    token: str

    def headers(self, port: int = 49983) -> dict[str, str]:
        return {
            "E2b-Sandbox-Id": self.id,
            "E2b-Sandbox-Port": str(port),
            "X-Access-Token": self.token,
        }

    def call(self, method: str, **message: Any) -> Answer:
        """Make a simple call to a method such as process.Process/List."""
        headers = {**self.headers(), "Content-Type": "application/json"}
        return self.gateway.request("POST", f"/{method}", message, headers)

    def stream(self, method: str, **message: Any) -> list[dict[str, Any]]:
        """Make a call with many answers; the last one says how the stream ended."""
        return list(self.follow(method, **message))

    def follow(self, method: str, **message: Any) -> Iterator[dict[str, Any]]:
        """Like `stream`, but yield the answers as they arrive."""
        data = json.dumps(message).encode()
        headers = {**self.headers(), "Content-Type": "application/connect+json"}
        framed = struct.pack(">BI", 0, len(data)) + data
        with closing(http.client.HTTPConnection(self.gateway.address, timeout=60)) as connection:
            connection.request("POST", f"/{method}", framed, headers)
            reply = connection.getresponse()
            while prefix := reply.read(5):
                yield json.loads(reply.read(int.from_bytes(prefix[1:])))

    def run(self, command: str, **fields: Any) -> tuple[int, str]:
        """Run a shell command, and return its exit status and output."""
        process = {"cmd": "/bin/bash", "args": ["-l", "-c", command]}
        messages = self.stream("process.Process/Start", process=process, stdin=False, **fields)
        assert messages[-1] == {}, messages
        events = [each["event"] for each in messages[:-1]]
        data = [event["data"].get("stdout", "") for event in events if "data" in event]
        return events[-1]["end"]["exitCode"], b"".join(map(base64.b64decode, data)).decode()


def start_gateway(
    client: GatewayClient, api: str, *flags: str, token: str = "", prelude: str = ""
) -> forks.Process:
    """Start a gateway at the address of a client. `prelude` is Python code that runs before it."""
    program = f"{prelude}\nfrom prism_gateway.main import main; main()"
    flags = (f"--listen={client.address}", f"--api={api}", "--log-level=warning", *flags)
    environment = programs.environment() | ({"PRISM_TOKEN": token} if token else {})
    with open(2, "wb", closefd=False) as log:
        process = forks.start("prism-gateway", ["-c", program, *flags], environment, log)
    client.pid = process.pid
    return process


@contextlib.contextmanager
def run_gateway(
    api: str, *flags: str, token: str = "", prelude: str = ""
) -> Iterator[GatewayClient]:
    """Run a gateway for the duration of the context."""
    client = GatewayClient(f"127.0.0.1:{free_port()}")
    process = start_gateway(client, api, *flags, token=token, prelude=prelude)
    try:
        wait_for("the gateway", client.is_ready)
        yield client
    finally:
        process.terminate()
        status = process.wait(WAIT_S)
    assert status == 0
