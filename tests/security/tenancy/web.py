"""HTTP requests to a gateway about the things of a team."""

from __future__ import annotations

import http.client
import json
import re
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, cast
from urllib.parse import quote, urlencode

from google.protobuf import json_format
from google.protobuf.message import Message
from starlette.routing import Route as Path

from prism_gateway.e2b.api.service import SandboxApi
from prism_gateway.e2b.schema import CALLS, Call
from prism_gateway.rest.routes import VARIABLE, Route
from tests.security.tenancy import teams
from tests.security.tenancy.answers import Answer
from tests.security.tenancy.teams import Names

#: How long to read an answer after its first part, because it may have no end.
_STREAM_S: Final = 0.3


@dataclass(frozen=True, slots=True)
class Request:
    """An HTTP request."""

    method: str
    path: str
    body: bytes | None = None
    headers: Mapping[str, str] | None = None


def send(address: str, request: Request, headers: Mapping[str, str]) -> Answer:
    """Send a request, and return as much of the answer as arrives in time."""
    connection = http.client.HTTPConnection(address, timeout=teams.TIMEOUT_S)
    parts: list[bytes] = []
    try:
        connection.request(
            request.method, request.path, request.body, {**headers, **(request.headers or {})}
        )
        stream = connection.sock  # the reply takes it over
        reply = connection.getresponse()
        end_s = time.monotonic() + teams.TIMEOUT_S
        while (left_s := end_s - time.monotonic()) > 0:
            if stream is not None:
                stream.settimeout(left_s)
            if not (part := reply.read1()):
                break
            if part.strip(b":\n"):  # else it only shows that the connection is alive
                parts.append(part)
            if parts and reply.length is None:  # a stream, which may never end
                end_s = min(end_s, time.monotonic() + _STREAM_S)
    except TimeoutError:
        pass
    finally:
        connection.close()
    return Answer(str(reply.status), b"".join(parts).decode(errors="replace"))


def to_http(route: Route, message: Message) -> Request:
    """Return the HTTP request for a request message."""
    fields = json_format.MessageToDict(message, preserving_proto_field_name=True)
    path = route.template
    for name, is_rest in VARIABLE.findall(path):
        *parents, last = name.split(".")
        place = fields
        for parent in parents:
            place = place.get(parent, {})
        value = quote(str(place.pop(last, "x")), safe="/" if is_rest else "")
        path = path.replace(f"{{{name}{is_rest}}}", value)
    body = None
    if route.body == "*":
        body = json.dumps(fields).encode()
        fields = {}
    elif route.body:
        content = fields.pop(route.body, {})
        body = b"x" if route.is_upload else json.dumps(content).encode()
    query = urlencode(list(_flatten(fields, "")))
    return Request(route.http_method, f"{path}?{query}" if query else path, body)


def _flatten(fields: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, str]]:
    for name, value in fields.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{prefix}{name}.")
            continue
        for each in value if isinstance(value, list) else [value]:
            yield f"{prefix}{name}", json.dumps(each) if isinstance(each, bool) else str(each)


def public_ids(names: Names) -> tuple[str, ...]:
    """Return how clients of the gateway write the id of a sandbox."""
    return f"{names.project[0]}-{names.sandbox[1]}", names.sandbox[1]


def e2b_requests(names: Names) -> Iterator[tuple[str, Request]]:
    """Yield requests to all paths of E2B's API, each after its method and path."""
    nothing = cast("Any", None)  # it needs no settings for the list of its paths
    body = {"timeout": 60, "duration": 9, "templateID": names.image[2], "name": "mine"}
    body |= {"pausedRetentionSeconds": 3600}
    for path in cast("list[Path]", SandboxApi(nothing, nothing, nothing).router().routes):
        found = names.snapshot if "name" in path.param_convertors else public_ids(names)
        for method in sorted((path.methods or set()) - {"HEAD"}):
            # With a field that it does not know, a call would be refused before it does anything.
            known = CALLS.get(f"{method} {path.path_format}", Call()).body
            wanted = {name: value for name, value in body.items() if name in known}
            for value in found:
                target = "/e2b" + re.sub(r"\{.*?\}", value, path.path)
                content = None if method == "GET" else json.dumps(wanted).encode()
                yield f"{method} {path.path}", Request(method, target, content)


def mcp_headers(secret: str) -> dict[str, str]:
    """Return the headers of a client that calls tools with a token."""
    return {
        "Authorization": f"Bearer {secret}",
        "Accept": "application/json, text/event-stream",
        "Content-Type": "application/json",
    }


def mcp_requests(
    address: str, headers: Mapping[str, str], names: Names
) -> Iterator[tuple[str, Request]]:
    """Yield calls of all tools for models, each after the name of its tool."""

    def ask(method: str, **parameters: Any) -> Request:
        call = {"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters}
        return Request("POST", "/mcp", json.dumps(call).encode())

    listed = send(address, ask("tools/list"), headers).text
    samples = {"string": "/data/file", "integer": 1, "number": 1, "boolean": True, "array": []}
    for tool in json.loads(re.sub(r"(?s)^.*?data: ", "", listed))["result"]["tools"]:
        schema = tool["inputSchema"]
        for sandbox in names.sandbox:
            given = {
                name: sandbox
                if name == "sandbox"
                else samples.get(schema["properties"][name].get("type", "string"))
                for name in schema.get("required", ())
            }
            yield tool["name"], ask("tools/call", name=tool["name"], arguments=given)
