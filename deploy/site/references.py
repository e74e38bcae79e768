"""Writes the pages that only the site has: the references of the SDK and of the REST API."""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import prism_client
from prism_gateway.rest.openapi import describe_api

Schema = dict[str, Any]

_REST_INTRO = """\
# REST reference

Every path of `prism-gateway`. [REST API](../rest.md) explains tokens, errors and streams,
and the headers that all calls take. The same description for programs is
{download}`openapi.json`.
"""


def sdk_pages() -> dict[str, str]:
    """Return the pages for all that `prism_client` exports, by file name."""
    groups: dict[str, list[str]] = {"Classes": [], "Asyncio": [], "Values": [], "Errors": []}
    first = ("Sandbox", "Prism", "AsyncSandbox", "AsyncPrism", "SandboxOptions", "PrismError")
    for name in sorted(prism_client.__all__, key=lambda name: [*first, name].index(name)):
        if issubclass(getattr(prism_client, name), Exception):
            groups["Errors"].append(name)
        elif name.startswith("Async"):
            groups["Asyncio"].append(name)
        else:
            groups["Classes" if f"Async{name}" in prism_client.__all__ else "Values"].append(name)
    titles = {
        "Classes": "Sandboxes, execs and files",
        "Asyncio": "The same with asyncio",
        "Values": "Options and results",
        "Errors": "Errors",
    }
    pages = {}
    for group, names in groups.items():
        options = "   :show-inheritance:\n" if group == "Errors" else ""
        blocks = [f".. autoclass:: prism_client.{name}\n   :members:\n{options}" for name in names]
        pages[f"sdk-{group.lower()}.md"] = "# {}\n\n```{{eval-rst}}\n{}```\n".format(
            titles[group], "\n".join(blocks)
        )
    intro = (
        "# SDK reference\n\nAll classes of `prism_client`. [Python SDK](../sdk.md) has examples.\n"
    )
    return {"sdk.md": intro + _contents(pages), **pages}


def rest_pages() -> dict[str, str]:
    """Return a page for each service, one for the messages, and the description itself."""
    api = json.loads(describe_api())
    services: dict[str, list[str]] = defaultdict(list)
    for path, operations in api["paths"].items():
        for method, operation in operations.items():
            services[operation["tags"][0]] += _operation(method, path, operation)
    pages = {
        f"rest-{name.lower()}.md": "\n".join([f"# {name}Service", "", *lines])
        for name, lines in sorted(services.items(), key=lambda each: each[0] != "Sandbox")
    }
    lines = ["# Messages", ""]
    for name, schema in api["components"]["schemas"].items():
        lines += [f"## {name}", "", _text(schema), "", *_fields(schema)]
    pages["rest-messages.md"] = "\n".join(lines)
    return {"rest.md": _REST_INTRO + _contents(pages), "openapi.json": json.dumps(api), **pages}


def _contents(pages: dict[str, str]) -> str:
    return "\n```{{toctree}}\n:maxdepth: 2\n{}\n```\n".format("\n".join(pages))


def _operation(method: str, path: str, operation: Schema) -> Iterator[str]:
    yield from (f"## {operation['operationId']}", "", "```", f"{method.upper()} {path}", "```", "")
    yield from (_text(operation), "")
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
        yield from ("**Answer:** the connection becomes a WebSocket.", "")
    for content in operation["responses"].get("200", {}).get("content", {}).values():
        events = content["schema"].get("anyOf")
        answer = f"a stream of {_type(events[0])}" if events else _type(content["schema"])
        yield from (f"**Answer:** {answer}", "")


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
        return f"[{name}](rest-messages.md#{name.lower()})"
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
