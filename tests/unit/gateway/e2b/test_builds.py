"""Builds of templates: their output has a limit, and all gateways can read their state."""

from __future__ import annotations

import asyncio
import io
import json
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.operations import files
from prism_contract.errors import NotFoundError, PrismError, QueueFullError
from prism_gateway.e2b.templates import records
from prism_gateway.e2b.templates.builds import Build, Builds
from prism_gateway.e2b.templates.labels import Details
from prism_gateway.e2b.templates.recipes import make_recipe
from prism_gateway.e2b.templates.worker import Output
from prism_gateway.e2b.templates.workers import Message, Workers
from prism_gateway.responses import RefusedError


def test_output_of_a_build_has_a_limit() -> None:
    target = io.BytesIO()
    output = Output(make_recipe("a:1", {}, Details()), target)
    for _ in range(100):
        output.write("x" * 1_000_000)
    assert not target.getvalue()
    output.write("\n")
    assert len(target.getvalue()) < 10_000
    output.write(f"{'y' * 5000}\n" * 1000)
    lines = target.getvalue().splitlines()
    assert len(target.getvalue()) <= 1.1 * (1 << 20)
    assert len(lines) > 100
    build = Build("a", ("a",), Details())
    for _ in range(200):
        for line in lines:
            build.receive(msgspec.json.decode(line, type=Message))
    assert len(build.entries) == 10_000


def test_build_has_failed_if_its_gateway_is_silent_or_its_record_is_damaged() -> None:
    state = json.loads(Build("a", ("a",), Details(), status="building").to_state())
    state["time_s"] -= 3600
    read = Build.from_state("1", json.dumps(state).encode())
    assert read.status == "error"
    for damaged in ([], {**state, "entries": [{"timestamp": "", "message": ""}] * 10_001}):
        with pytest.raises(NotFoundError, match="damaged"):
            Build.from_state("1", json.dumps(damaged).encode())


async def test_builds_that_start_at_the_same_time_have_a_limit_too(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    may_go_on = asyncio.Event()

    async def find_record(_: Any, build_id: str) -> pb.Sandbox:
        return pb.Sandbox(id=build_id)

    async def claim(*_: Any) -> None:
        await may_go_on.wait()
        raise NotFoundError("the record has ended")

    monkeypatch.setattr(records, "find_record", find_record)
    monkeypatch.setattr(records, "claim", claim)
    builds = Builds("base", 4)
    recipe = make_recipe("a:1", {}, Details())
    connection: Any = None
    errors = []

    async def start() -> None:
        try:
            await builds.start(connection, Build("a", ("a",), Details()), recipe, {})
        except PrismError as error:
            errors.append(type(error))
            may_go_on.set()

    async with asyncio.timeout(10), asyncio.TaskGroup() as tasks:
        for _ in range(30):
            tasks.create_task(start())
    assert errors == [QueueFullError] * 5 + [NotFoundError] * 25


@pytest.mark.parametrize(
    ("free_bytes", "message"), [(2**40, "too large"), (2**30, "the gateway's disk has no room")]
)
async def test_an_upload_that_grows_does_not_fill_the_disk_of_the_gateway(
    free_bytes: int, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_stream(*_: Any) -> AsyncIterator[pb.ReadFileResponse]:
        for _ in range(100):
            yield pb.ReadFileResponse(data=bytes(1000))

    listed = [pb.FileInfo(path="/hash", size_bytes=1)]
    monkeypatch.setattr(files, "find", AsyncMock())
    monkeypatch.setattr(files, "list_directory", AsyncMock(return_value=listed))
    monkeypatch.setattr(files, "read_stream", read_stream)
    monkeypatch.setattr(records, "FILES_BYTES_MAX", 10_000)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=free_bytes))
    connection: Any = None
    with pytest.raises(RefusedError, match=message):
        await records.fetch_uploads(connection, [pb.Sandbox()], ["hash"], tmp_path)
    assert (tmp_path / "hash").stat().st_size <= 10_000


@pytest.mark.parametrize("status", ["building", "ready"])
async def test_a_build_survives_a_failed_write_of_its_record(
    status: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    failures = {status}
    is_recorded = asyncio.Event()

    async def write_state(_connection: Any, _record: Any, state: bytes) -> None:
        written = json.loads(state)["status"]
        if written in failures:
            failures.clear()
            raise PrismError("the node does not answer")
        if written == "ready":
            is_recorded.set()

    build = Build("a", ("a",), Details())
    run = AsyncMock(side_effect=lambda *_: build.receive(Message(is_ready=True)))
    monkeypatch.setattr(Workers, "run", run)
    monkeypatch.setattr("prism_gateway.e2b.templates.builds._UPDATE_INTERVAL_S", 0.001)
    monkeypatch.setattr(records, "write_state", write_state)
    for name in ("find_record", "claim", "renew"):
        monkeypatch.setattr(records, name, AsyncMock(return_value=pb.Sandbox()))
    builds = Builds("base", 4)
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        running = tasks.create_task(builds.run())
        await tasks.create_task(builds.start(Mock(), build, make_recipe("a:1", {}, Details()), {}))
        await is_recorded.wait()
        running.cancel()
