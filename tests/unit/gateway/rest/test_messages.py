"""Reading messages from JSON and from the query."""

import asyncio
import json
import math
from typing import Any

import pytest
from google.protobuf import json_format
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.wrappers_pb2 import DoubleValue
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import InvalidArgumentError
from prism_gateway.rest.messages import read_json, set_field, to_json, write_json
from prism_gateway.rest.openapi import describe_api
from prism_gateway.rest.routes import read_routes


def test_query_fills_all_kinds_of_fields() -> None:
    request = pb.ListSandboxesRequest()
    for name, value in {
        "pageSize": b"7",
        "page_token": b"next",
        "states": b"SANDBOX_STATE_READY",
        "labelSelector.example.org/app": b"web",
        "allProjects": b"true",
    }.items():
        set_field(request, name, value)
    set_field(request, "states", b"5")
    assert request == pb.ListSandboxesRequest(
        page_size=7,
        page_token="next",
        states=[pb.SANDBOX_STATE_READY, pb.SANDBOX_STATE_PAUSED],
        label_selector={"example.org/app": "web"},
        all_projects=True,
    )
    archive = pb.ReadArchiveRequest()
    set_field(archive, "path", b"/\xff")
    logs = pb.StreamLogsRequest()
    set_field(logs, "since", b"2026-01-01T00:00:00Z")
    assert archive.path == b"/\xff"
    assert logs.since.ToJsonString() == "2026-01-01T00:00:00Z"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("nothing", b"1"),
        ("pageSize", b"99999999999"),
        ("pageSize.more", b"1"),
        ("pageToken", b"\xff"),
        ("allProjects", b"yes"),
        ("states", b"READY"),
        ("labelSelector", b"a"),
        ("", b""),
    ],
)
def test_invalid_query_names_the_field(name: str, value: bytes) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        set_field(pb.ListSandboxesRequest(), name, value)
    assert name in caught.value.message


@pytest.mark.parametrize(
    "body",
    [
        b"{",
        b"[]",
        b"\xff\xfe",
        b'{"name": "a", "name": "b"}',
        b'{"spec": {"limits": {"cpuMillicores": 1e999}}}',
        b'{"spec": {"limits": {"cpuMillicores": "' + b"9" * 5000 + b'"}}}',
        b'{"spec": {"ttl": "1 day"}}',
        b'{"spec": {"env": []}}',
        b'{"spec": {"env": {"\\ud800": 1}}}',
        b'{"\\ud800": 1}',
        b'{"waitUntil": 1e999}',
        b'{"spec":' * 100_000,
        b"[" * 1_000_000,
    ],
)
def test_hostile_json_is_refused(body: bytes) -> None:
    with pytest.raises(InvalidArgumentError):
        read_json(body, pb.CreateSandboxRequest())


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"mounts": ["a:/b"]}, "spec.mounts[0]: expected an object (fields: path, seal, noCopy, "),
        ({"mounts": {}}, "spec.mounts: expected an array in which each item is an object"),
        ({"mounts": [{"path": "/a"}, {"seal": 1}]}, "spec.mounts[1].seal: expected true or false"),
        ({"mounts": [{"source": "a"}]}, "spec.mounts[0].source: there is no such field"),
        ({"env": ["A=1"]}, "spec.env: expected an object in which each value is a string, but "),
        ({"env": {"A": 1}}, "spec.env[A]: expected a string, but got a number"),
        ({"ttl": 90}, 'spec.ttl: expected a string with seconds, such as "90s", but got a number'),
        ({"limits": {"memoryBytes": "2G"}}, "spec.limits.memoryBytes: expected an integer of 64"),
        ({"network": {"mode": "egress"}}, "spec.network.mode: expected one of NETWORK_MODE_NONE, "),
        ({"startCommand": {"args": [None]}}, "spec.startCommand.args[0]: expected a string, but "),
        ("python", "spec: expected an object (fields: image, "),
    ],
)
def test_json_of_the_wrong_shape_names_the_field_and_the_shape(spec: Any, message: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        read_json(json.dumps({"spec": spec}), pb.CreateSandboxRequest())
    assert caught.value.message.startswith(message)
    assert caught.value.field == message.partition(":")[0]


def test_answers_have_default_values_and_numbers() -> None:
    written = json.loads(to_json(pb.ExecExit(step=1 << 40)))
    assert written == {"exitCode": 0, "signal": 0, "reason": "", "step": 1 << 40}


@pytest.mark.parametrize("seconds", [-62_135_596_800, -1, 0, 1_700_000_000, 253_402_300_799])
@pytest.mark.parametrize("nanos", [0, 1, 1000, 1_000_000, 100_000_000, 1_000_001, 999_999_999])
def test_times_are_written_as_by_protobuf(seconds: int, nanos: int) -> None:
    info = pb.FileInfo(modify_time={"seconds": seconds, "nanos": nanos})
    assert json.loads(to_json(info))["modifyTime"] == info.modify_time.ToJsonString()


def test_text_is_written_as_by_the_json_module() -> None:
    text = "".join(map(chr, range(300))) + "\u2028\U0001f600"
    written = to_json(pb.ListFilesResponse(files=[{"path": text, "attributes": {text: ""}}, {}]))
    assert written == json.dumps(json.loads(written), ensure_ascii=False).encode()
    assert json.loads(written)["files"][0]["path"] == text


@pytest.mark.parametrize(
    ("number", "text"),
    [(0, b"0.0"), (1e-7, b"1e-07"), (1e16, b"1e+16"), (math.nan, b'"NaN"')],
)
def test_numbers_are_written_as_by_the_json_module(number: float, text: bytes) -> None:
    assert to_json(DoubleValue(value=number)) == b'{"value": %s}' % text


def _fill(message: Any, depth: int = 4) -> Any:
    """Give each field of a message a value that is not its default."""
    for field in message.DESCRIPTOR.fields:
        target = getattr(message, field.name)
        kind = field.message_type
        if kind is None:
            value = {str: "ü", bytes: b"\xff", bool: True}.get(type(field.default_value), 1)
            if field.is_repeated:
                target.append(
                    {field.TYPE_STRING: "ü", field.TYPE_BYTES: b"\xff"}.get(field.type, 1)
                )
            else:
                setattr(message, field.name, value)
        elif kind.GetOptions().map_entry:
            target["key"] = _fill(GetMessageClass(kind)()).value
        elif depth:
            _fill(target.add() if field.is_repeated else target, depth - 1)
    return message


def test_each_answer_fits_its_schema_and_the_parser_of_protobuf() -> None:
    schemas = json.loads(describe_api())["components"]["schemas"]
    kinds = {"string": str, "integer": int, "number": float, "boolean": bool}

    def check(value: Any, schema: Any) -> None:
        if "$ref" in schema:
            schema = schemas[schema["$ref"].rpartition("/")[2]]
        if schema["type"] == "array":
            for each in value:
                check(each, schema["items"])
        elif schema["type"] == "object":
            assert set(schema.get("required", ())) <= set(value)
            for name, each in value.items():
                check(each, schema.get("additionalProperties") or schema["properties"][name])
        else:
            assert type(value) is kinds[schema["type"]]
            assert value in schema.get("enum", [value])

    for route in read_routes():
        kind = GetMessageClass(route.rpc.output_type)
        for answer in (kind(), _fill(kind())):
            assert json_format.Parse(to_json(answer), kind()) == answer
            if schema := schemas.get(route.rpc.output_type.name):
                check(json.loads(to_json(answer)), schema)
    assert "exitCode" in schemas["ExecExit"]["required"]
    assert "required" not in schemas["SandboxSpecInput"]


async def test_other_requests_are_served_while_a_long_list_is_written() -> None:
    answer = pb.ListSandboxesResponse()
    for number in range(2000):
        answer.sandboxes.add(id=f"sb-{number}", name="name").create_time.GetCurrentTime()
    writing = asyncio.gather(write_json(answer))
    turns = 0
    while not writing.done():
        await asyncio.sleep(0)
        turns += 1
    assert turns > 2
    assert writing.result() == [to_json(answer)]


def test_an_infinite_duration_in_the_query_is_refused() -> None:
    with pytest.raises(InvalidArgumentError):
        set_field(pb.ExecStart(), "timeout", b"1.5e400s")
