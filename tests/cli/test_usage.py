"""`prismctl sandbox` top and update."""

import json

import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.sandbox.views import facts
from prism_common import errors
from tests.cli.conftest import Run, Spawn
from tests.cli.fake_prism import FakePrism

MIB = 2**20


@pytest.fixture(autouse=True)
def no_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    """Do not wait between two measurements: the fake has its own clock."""
    monkeypatch.setattr("prism_cli.sandbox.usage._FIRST_INTERVAL_S", 0.0)


LIMITS = pb.Limits(
    cpu_millicores=500, memory_bytes=256 * MIB, disk_bytes=128 * MIB, processes_max=99
)


def usage(name: str, at_s: int, cpu_ms: int, **fields: int) -> pb.SandboxUsage:
    """Return a measurement at a time of the node's clock."""
    one = pb.SandboxUsage(sandbox_id=f"sb-{name}", limits=LIMITS, **fields)  # type: ignore[arg-type]
    one.measure_time.seconds = at_s
    one.cpu_time.FromMilliseconds(cpu_ms)
    return one


def measured(*usages: pb.SandboxUsage) -> dict[str, pb.SandboxUsage]:
    return {one.sandbox_id: one for one in usages}


def two_sandboxes(fake: FakePrism) -> None:
    for name, node in (("web", "nd-1"), ("api", "nd-2")):
        fake.put(name, pb.SANDBOX_STATE_READY, node_id=node, node_name=node, spec=pb.SandboxSpec(
            limits=LIMITS))  # fmt: skip
    fake.put("old", pb.SANDBOX_STATE_STOPPED, node_id="nd-1")
    fake.usages.extend(
        [
            measured(usage("web", 10, 1000), usage("api", 50, 0)),
            measured(
                usage("web", 14, 2000, memory_bytes=3 * MIB, processes=2, disk_bytes=MIB),
                usage("api", 52, 900, memory_bytes=64 * MIB, oom_kills=4, processes=0),
            ),
        ]
    )


def test_top_shows_usage_and_limits(inline: Run, fake: FakePrism) -> None:
    two_sandboxes(fake)
    result = inline("sandbox", "top")
    assert [line.split() for line in result.stdout.decode().splitlines()] == [
        ["NAME", "STATE", "NODE", "CPU", "MEMORY", "DISK", "PROCESSES", "OOM", "KILLS", "ERROR"],
        ["api", "READY", "nd-2", "450m/500m", "64Mi/256Mi", "-", "0/99", "4", "-"],
        ["web", "READY", "nd-1", "250m/500m", "3Mi/256Mi", "1Mi/128Mi", "2/99", "-", "-"],
    ]
    assert {one.node for one in fake.requests("MeasureSandboxes")} == {"nd-1", "nd-2"}
    (one,) = json.loads(inline("sandbox", "top", "web", "-o", "json").stdout)
    assert (one["usage"]["disk_bytes"], one["usage"]["oom_kills"]) == (MIB, None)


def test_top_reports_what_it_cannot_measure(inline: Run, fake: FakePrism) -> None:
    two_sandboxes(fake)
    fake.fail("MeasureSandboxes", *[errors.NodeUnreachableError("nd-1 does not answer")] * 2)
    result = inline("sandbox", "top", "web", "old", "none")
    assert (result.returncode, result.stdout.count(b"nd-1 does not answer")) == (1, 1)
    assert b"no READY or PAUSED sandbox has this name: none, old" in result.stderr


def test_top_measures_repeatedly_with_watch(spawn: Spawn, fake: FakePrism) -> None:
    two_sandboxes(fake)
    process = spawn("sandbox", "top", "-w", "--every", "10ms", "-o", "name", "--sort", "memory")
    assert [process.stdout.readline() for _ in range(4)] == [b"api\n", b"web\n"] * 2


def test_info_shows_the_usage(inline: Run, fake: FakePrism) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY, usage=usage("web", 1, 1500, memory_bytes=MIB,
             processes=3, oom_kills=2))  # fmt: skip
    text = inline("sandbox", "info", "web").stdout.decode()
    assert "1.5s of CPU time, memory 1Mi/256Mi, processes 3/99, 2 processes killed" in text
    assert fake.requests("GetSandbox")[0].with_usage
    # The node may allow fewer open files than the sandbox wants.
    sandbox = pb.Sandbox(spec=pb.SandboxSpec(limits=pb.Limits(open_files_max=1_048_576)))
    sandbox.usage.limits.open_files_max = 20_000
    assert ("Limits", "open files 20000") in facts(sandbox)


def test_update_sends_only_the_changes(inline: Run, fake: FakePrism) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY)
    flags = ("--cpu", "2", "--memory", "1Gi", "--disk", "64Mi", "--processes", "7")
    reserved = ("--reserve-cpu", "500m", "--reserve-memory", "32Mi")
    result = inline("sandbox", "update", "web", *flags, *reserved, "--label", "a=b", "-l", "c=")
    assert (result.returncode, result.stdout) == (0, b"web\n")
    request = fake.requests("UpdateSandbox")[0]
    assert request.limits == pb.Limits(
        cpu_millicores=2000, memory_bytes=2**30, disk_bytes=2**26, processes_max=7,
        reserved_cpu_millicores=500, reserved_memory_bytes=2**25,
    )  # fmt: skip
    assert dict(request.labels) == {"a": "b", "c": ""}
    assert not request.HasField("expire_time")
    assert request.request_id
    before = Timestamp()
    before.GetCurrentTime()
    assert inline("sandbox", "update", "web", "--ttl", "1h").returncode == 0
    request = fake.requests("UpdateSandbox")[1]
    assert 3590 < request.expire_time.seconds - before.seconds < 3700
    assert not request.limits.ByteSize()


def test_update_lists_the_sandboxes_that_failed(inline: Run, fake: FakePrism) -> None:
    fake.put("a", pb.SANDBOX_STATE_READY)
    fake.put("c", pb.SANDBOX_STATE_READY)
    room = errors.NoCapacityError("node 'n' has no room for 9 MiB more of memory: 1 MiB is free")
    fake.fail("UpdateSandbox", room)
    result = inline("sandbox", "update", "a", "b", "c", "--memory", "1Gi")
    assert (result.returncode, result.stdout) == (1, b"c\n")
    assert result.stderr.decode().splitlines() == [
        "prismctl: a: node 'n' has no room for 9 MiB more of memory: 1 MiB is free",
        "prismctl: no sandbox is named 'b'; see what exists: prismctl ls",
    ]


def test_update_needs_a_change_and_names_invalid_options(inline: Run, fake: FakePrism) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY)
    result = inline("sandbox", "update", "web")
    assert result.returncode == 2
    assert b"nothing to change" in result.stderr
    for field, flag in (
        ("limits.memory_bytes", "--memory"),
        ("limits.reserved_memory_bytes", "--reserve-memory"),
    ):
        error = errors.InvalidArgumentError(f"{field}: 1 is not 2 to 3", field=field)
        fake.fail("UpdateSandbox", error)
        result = inline("sandbox", "update", "web", flag, "1Mi")
        text = f"prismctl: {flag}: 1 is not 2 to 3\n"
        assert (result.returncode, result.stderr.decode()) == (1, text)
