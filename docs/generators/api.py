"""Writes the entries of docs/api.md and docs/api-messages.md from the protos and the roles.

It reads the protos through the gateway's OpenAPI description, so the pages show what REST accepts.
"""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from prism.retry.v1 import retry_pb2

from prism_contract.repeats import retry_class
from prism_control.api.access.rules import PUBLIC, ROLES
from prism_gateway.rest.openapi import describe_api
from prism_gateway.rest.routes import Route, read_routes

Schema = dict[str, Any]


def call_entries() -> str:
    """Return an index, and a section for each service with its calls."""
    api = json.loads(describe_api())
    operations = {
        operation["operationId"]: (path, operation)
        for path, methods in api["paths"].items()
        for operation in methods.values()
    }
    services: dict[str, list[Route]] = defaultdict(list)
    for route in read_routes():
        services[route.rpc.containing_service.name].append(route)
    lines = ["| service | calls |", "|---|---|"]
    for service, routes in services.items():
        links = (f"[{each.rpc.name}](#{each.rpc.name.lower()})" for each in routes)
        lines.append(f"| {service} | {', '.join(links)} |")
    lines += ["", "## Headers", "", "| header | type | meaning |", "|---|---|---|"]
    for each in api["components"]["parameters"].values():
        lines.append(f"| `{each['name']}` | {_type(each['schema'])} | {_cell(each)} |")
    lines.append("")
    for service, routes in services.items():
        full_name = routes[0].rpc.containing_service.full_name
        lines += [f"## {service}", "", f"In gRPC, this service is `{full_name}`.", ""]
        for route in routes:
            lines += _operation(route, *operations[route.rpc.name])
    return "\n".join(lines)


def message_entries() -> str:
    """Return a section for each message and each enum."""
    lines = []
    for name, schema in json.loads(describe_api())["components"]["schemas"].items():
        lines += [f"## {name}", "", _text(schema), "", *_fields(schema)]
    return "\n".join(lines)


def _operation(route: Route, path: str, operation: Schema) -> Iterator[str]:
    yield from (f"### {route.rpc.name}", "", "```", f"{route.http_method} {path}", "```", "")
    yield from (_text(operation), "")
    yield from (f"**Role:** {_role(route)}. **Retry class:** {_retry_class(route)}.", "")
    if parameters := [each for each in operation["parameters"] if "$ref" not in each]:
        yield from ("| parameter | type | meaning |", "|---|---|---|")
        for each in parameters:
            yield f"| `{each['name']}` ({each['in']}) | {_type(each['schema'])} | {_cell(each)} |"
        yield ""
    for content in operation.get("requestBody", {}).get("content", {}).values():
        body, *others = content["schema"].get("oneOf", [content["schema"]])
        if "properties" not in body:
            yield from (f"**Body:** {_type(body)}", "")
        elif body["properties"]:
            several = ", or an array of such objects" if others else ""
            yield from (f"**Body:** an object with these fields{several}", "", *_fields(body))
    if "101" in operation["responses"]:
        yield from ("**Response:** the connection becomes a WebSocket.", "")
    for content in operation["responses"].get("200", {}).get("content", {}).values():
        events = content["schema"].get("anyOf")
        response = f"a stream of {_type(events[0])}" if events else _type(content["schema"])
        yield from (f"**Response:** {response}", "")


def _role(route: Route) -> str:
    method = f"/{route.rpc.containing_service.full_name}/{route.rpc.name}"
    return "needs no token" if method in PUBLIC else f"`{ROLES[method].name.lower()}`"


def _retry_class(route: Route) -> str:
    name = retry_pb2.RetryClass.DESCRIPTOR.values_by_number[retry_class(route.new_request())].name
    return f"`{name.removeprefix('RETRY_CLASS_').lower()}`"


def _fields(schema: Schema, prefix: str = "") -> Iterator[str]:
    if not schema.get("properties"):
        return
    if not prefix:
        yield from ("| field | type | meaning |", "|---|---|---|")
    for name, field in schema["properties"].items():
        yield f"| `{prefix}{name}` | {_type(field)} | {_cell(field)} |"
        yield from _fields(field, f"{prefix}{name}.")
    if not prefix:
        yield ""


def _type(schema: Schema) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](api-messages.md#{name.lower()})"
    if "items" in schema:
        return f"list of {_type(schema['items'])}"
    if "additionalProperties" in schema:
        return f"map to {_type(schema['additionalProperties'])}"
    if "contentMediaType" in schema:
        return "raw bytes"
    if schema["type"] == "string" and "examples" in schema:
        return f'string, such as `"{schema["examples"][0]}"`'
    form = schema.get("contentEncoding") or schema.get("format")
    return f"string ({form})" if form and schema["type"] == "string" else schema["type"]


def _text(schema: Schema) -> str:
    """Return a comment of the protos as Markdown. Only its backticks are markup."""
    parts = re.split(r"(`[^`]*`)", schema.get("description", ""))
    parts[::2] = [re.sub(r"[*<\[\\]", r"\\\g<0>", part) for part in parts[::2]]
    return "".join(parts)


def _cell(schema: Schema) -> str:
    return " ".join(_text(schema).split()).replace("|", "\\|")
