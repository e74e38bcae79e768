"""No field of the installed package `e2b` is accepted and ignored.

The calls and their fields come from the package, which E2B generates from its schemas. Each field
gets a value that makes no sense. A gateway that reads or refuses the field must say so.
"""

import importlib
import inspect
import json
import os
import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import e2b
import httpx
import pytest
from e2b import Sandbox, Template, Volume
from e2b.envd.filesystem import filesystem_pb
from e2b.envd.process import process_pb

PACKAGE = Path(e2b.__file__).parent
#: No field has this type.
NONSENSE = [[0.5]]
#: What the gateway says of a field that its tables lack.
UNKNOWN = "does not know this field"
#: Objects that the gateway refuses, whatever their fields are.
REFUSED_WHOLE = {"iam", "mcp", "egressProxy", "rules", "fromImageRegistry"}
#: Parameters of URLs for which each text is valid. Nonsense gives another answer, but no error.
FREE_TEXTS = {"template", "name", "sandboxID", "tags", "metadata", "nextToken", "path"}


@dataclass(frozen=True)
class Call:
    """A call of the REST API. A field within others has their names too."""

    method: str
    path: str
    parameters: list[str]
    fields: list[tuple[str, ...]]


def find_fields(models: Any, name: str) -> Iterator[tuple[str, ...]]:
    """Yield the fields of a model, and those of the models in it."""
    source = inspect.getsource(getattr(models, name).from_dict)
    for found in re.finditer(r'd\.pop\("(\w+)"', source):
        yield (found[1],)
        rest = source[found.end() :].split("d.pop(")[0].split("def _parse")[0]
        inner = re.search(r"(\w+)\.from_dict", rest)
        if inner and found[1] not in REFUSED_WHOLE:
            yield from ((found[1], *each) for each in find_fields(models, inner[1]))


def find_calls() -> Iterator[Call]:
    for client in ("api", "volume"):
        models = importlib.import_module(f"e2b.{client}.client.models")
        for file in sorted((PACKAGE / client / "client" / "api").glob("*/[!_]*.py")):
            text = file.read_text()
            method, path = re.search(r'"method": "(\w+)",\s+"url": f?"([^"]+)"', text).groups()
            body = re.search(r"body: (\w+)", text)
            fields = find_fields(models, body[1]) if body and body[1] != "File" else ()
            yield Call(method.upper(), path, re.findall(r'params\["(\w+)"\]', text), list(fields))


def find_message_fields(descriptor: Any) -> Iterator[tuple[str, ...]]:
    for field in descriptor.fields:
        yield (field.json_name,)
        if type(field.value).__name__ == "DescFieldValueMessage":
            yield from (
                (field.json_name, *each) for each in find_message_fields(field.value.message)
            )


CALLS = list(find_calls())
METHODS = {
    f"/{service.type_name}/{method.name}": method
    for module in (filesystem_pb, process_pb)
    for service in module.desc().services
    for method in service.methods
}


def with_nonsense(valid: Any, path: tuple[str, ...]) -> Any:
    """Return a valid object, with nonsense in one field."""
    if not path:
        return NONSENSE
    if isinstance(valid, list):
        return [with_nonsense(valid[0], path)]
    return {**valid, path[0]: with_nonsense(valid.get(path[0], {}), path[1:])}


@pytest.fixture(scope="module")
def sandbox() -> Iterator[Sandbox]:
    with Sandbox.create() as sandbox:
        yield sandbox


@pytest.fixture(scope="module")
def things(sandbox: Sandbox, debian: str) -> Iterator[dict[str, str]]:
    """The names of things that exist, for the paths of calls."""
    name = f"schema-{os.getpid()}"
    build = Template.build(Template().from_image(debian), name)
    volume = Volume.create(name)
    snapshot = sandbox.create_snapshot()
    volume.write_file("a", "a")
    yield {
        **dict.fromkeys(("template_id", "alias", "secret_id", "tag", "hash_"), name),
        "sandbox_id": sandbox.sandbox_id,
        "build_id": build.build_id,
        "volume_id": volume.volume_id,
        "token": volume.token,
        "image": debian,
    }
    Sandbox.delete_snapshot(snapshot.snapshot_id)
    Volume.destroy(volume.volume_id)


def valid_body(call: Call, things: dict[str, str]) -> dict[str, Any]:
    """Return the fields that a call needs, and examples of those that are lists of objects."""
    template = things["template_id"]
    known = {
        "timeout": 600,
        "fromImage": things["image"],
        "steps": [{"type": "RUN", "args": ["true"]}],
        "volumeMounts": [{"name": template, "path": "/mnt"}],
        "target": template,
        "alias": template,
    }
    return {name: value for name, value in known.items() if (name,) in call.fields}


def test_the_package_has_what_these_tests_look_for() -> None:
    fields = {path for call in CALLS for path in call.fields}
    assert {("allow_internet_access",), ("network", "allowOut"), ("steps", "force")} <= fields
    assert any("startedAfter" in call.parameters for call in CALLS)
    start = METHODS["/process.Process/Start"].input
    assert ("pty", "size", "rows") in find_message_fields(start)


@pytest.mark.parametrize("call", CALLS, ids=lambda call: f"{call.method} {call.path}")
def test_each_field_of_a_call_is_read_or_refused(call: Call, things: dict[str, str]) -> None:
    url = os.environ["E2B_API_URL"] + call.path.format(**things)
    headers = {"X-API-Key": os.environ["E2B_API_KEY"], "Authorization": f"Bearer {things['token']}"}
    query = (
        {"path": "/" if call.path.endswith("/dir") else "a"} if "path" in call.parameters else {}
    )
    if query and call.method in ("POST", "PUT"):
        query["force"] = "true"

    def send(query: dict[str, str], body: Any = None) -> httpx.Response:
        return httpx.request(call.method, url, params=query, json=body, headers=headers, timeout=60)

    answer = send({"later": "1"})
    if answer.status_code == 501:
        assert "is not offered by Prism: " in answer.text  # with what to do instead
        return
    assert UNKNOWN in answer.text
    for path in call.fields:
        answer = send(query, with_nonsense(valid_body(call, things), path))
        assert answer.status_code == 400, (path, answer.text)
        assert path[-1] in answer.json()["message"]
        assert UNKNOWN not in answer.text
    for name in call.parameters:
        answer = send({**query, name: "zz=zz"})
        assert UNKNOWN not in answer.text
        if name not in FREE_TEXTS:
            assert answer.status_code == 400, name
            assert name in answer.text, name
        elif call.method == "GET":
            assert answer.content != send(query).content, name


@pytest.mark.parametrize("path", METHODS)
def test_each_field_of_a_message_is_read_or_refused(path: str, sandbox: Sandbox) -> None:
    method = METHODS[path]
    command = sandbox.commands.run("cat", background=True, stdin=True)
    selector = {"pid": command.pid}
    data = {"stdin": ""}
    known = {
        "process": {"cmd": "true"} if method.name == "Start" else selector,
        "pty": {"size": {"rows": 1, "cols": 1}},
        "input": data,
        "start": {"process": selector},
        "data": {"input": data},
        "signal": "SIGNAL_SIGTERM",
    }
    fields = list(find_message_fields(method.input))
    valid = {name: value for name, value in known.items() if (name,) in fields}
    is_stream = "STREAM" in str(method.method_kind).upper()
    headers = {
        "E2b-Sandbox-Id": sandbox.sandbox_id,
        "E2b-Sandbox-Port": "49983",
        "X-Access-Token": sandbox.connection_config.sandbox_headers["X-Access-Token"],
        "Content-Type": "application/connect+json" if is_stream else "application/json",
    }
    for field in [*fields, ("later",)]:
        body = json.dumps(with_nonsense(valid, field)).encode()
        body = struct.pack(">BI", 0, len(body)) + body if is_stream else body
        answer = httpx.post(os.environ["E2B_SANDBOX_URL"] + path, content=body, headers=headers)
        assert "invalid_argument" in answer.text, (field, answer.text)
        assert field[-1] in answer.text
        assert (UNKNOWN in answer.text) == (field == ("later",))
    command.kill()
