"""`prismctl sandbox` top and update."""

import json

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract import errors
from tests.cli.runners import Run, Spawn
from tests.rigs.fakes.prism import FakePrism

MIB = 2**20


LIMITS = pb.Limits(
    cpu_millicores=500, memory_bytes=256 * MIB, disk_bytes=128 * MIB, processes_max=99
)


def usage(name: str, at_s: int, cpu_ms: int, **fields: int) -> pb.SandboxUsage:
    """Return a measurement at a time of the node's clock."""
    one = pb.SandboxUsage(sandbox_id=f"sb-{name}", limits=LIMITS, **fields)  # type: ignore[arg-type]
    one.measure_time.seconds = at_s
    one.cpu_time.FromMilliseconds(cpu_ms)
    return one


def test_top_shows_usage_and_what_it_cannot_measure(
    inline: Run, spawn: Spawn, fake: FakePrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_cli.sandbox.usage._FIRST_INTERVAL_S", 0.01)
    for name, node in (("web", "nd-1"), ("api", "nd-2")):
        fake.put(name, node_id=node, spec=pb.SandboxSpec(limits=LIMITS))
    web = usage("web", 14, 2000, memory_bytes=3 * MIB, processes=2, disk_bytes=MIB)
    api = usage("api", 52, 900, memory_bytes=64 * MIB, oom_kills=4, processes=0)
    fake.usages = [[usage("web", 10, 1000), usage("api", 50, 0)], [web, api]]
    assert [line.split() for line in inline("sandbox", "top").stdout.decode().splitlines()[1:]] == [
        ["api", "READY", "nd-2", "450m/500m", "64Mi/256Mi", "-", "0/99", "4", "-"],
        ["web", "READY", "nd-1", "250m/500m", "3Mi/256Mi", "1Mi/128Mi", "2/99", "-", "-"],
    ]
    (one,) = json.loads(inline("sandbox", "top", "api", "-o", "json").stdout)
    assert one["usage"]["processes"] == 0
    assert one["usage"]["disk_bytes"] is None
    fake.put("web", usage=web)
    assert b"2.0s of CPU time, memory 3Mi/256Mi" in inline("sandbox", "info", "web").stdout
    fake.fail("MeasureSandboxes", *[errors.NodeUnreachableError("nd-1 does not answer")] * 2)
    (one,) = json.loads(inline("sandbox", "top", "web", "-o", "json").stdout)
    assert one["usage"] is None
    assert one["error"] == "nd-1 does not answer"
    process = spawn("sandbox", "top", "-w", "--every", "10ms", "-o", "name", "--sort", "memory")
    assert [process.stdout.readline() for _ in range(4)] == [b"api\n", b"web\n"] * 2


def test_update_sends_only_the_changes(inline: Run, fake: FakePrism) -> None:
    fake.put("web")
    flags = ("--cpu", "2", "--memory", "1Gi", "--disk", "64Mi", "--processes", "7")
    reserved = ("--reserved-cpu", "500m", "--reserved-memory", "32Mi")
    result = inline("sandbox", "update", "web", *flags, *reserved, "--label", "a=b", "-l", "c=")
    assert result.stdout == b"web\n"
    request = fake.requests("UpdateSandbox")[0]
    assert request.limits == pb.Limits(
        cpu_millicores=2000,
        memory_bytes=2**30,
        disk_bytes=2**26,
        processes_max=7,
        reserved_cpu_millicores=500,
        reserved_memory_bytes=2**25,
    )
    assert dict(request.labels) == {"a": "b", "c": ""}
    assert not request.HasField("ttl")
    assert request.request_id
    inline("sandbox", "update", "web", "--ttl", "1h")
    request = fake.requests("UpdateSandbox")[1]
    assert request.ttl.seconds == 3600
    assert not request.limits.ByteSize()
