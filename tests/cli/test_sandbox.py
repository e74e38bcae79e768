"""`prismctl sandbox` create, ls, info, start, stop, pause, resume, rm and logs."""

import json
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from unittest.mock import AsyncMock

import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract import errors
from prism_contract.limits import SANDBOX_WAIT_S
from tests.cli.runners import Run, Spawn
from tests.rigs.fakes.prism import FakePrism


def test_create_sends_all_options(inline: Run, fake: FakePrism) -> None:
    inline(
        "sandbox",
        "create",
        "web",
        "--cpu",
        "1.5",
        "--memory",
        "1Gi",
        "--disk",
        "2G",
        "--processes",
        "64",
        "--env",
        "A=b=c",
        "--env",
        "E=",
        "--label",
        "team=search",
        "--ttl",
        "1h30m",
        "--idle-timeout",
        "90s",
        "--runtime",
        "gvisor",
        "--image",
        "python",
        "--node-selector",
        "disk=ssd",
        "--on-node-loss",
        "reschedule",
        "--priority",
        "-5",
        "--request-id",
        "mine",
        "--output-rate",
        "10Mi",
        "--device",
        "a/gpu=2",
        "--device",
        "a/b",
    )
    (request,) = fake.requests("CreateSandbox")
    spec = request.spec
    assert request.name == "web"
    assert request.request_id == "mine"
    assert spec.limits == pb.Limits(
        cpu_millicores=1500,
        memory_bytes=2**30,
        disk_bytes=2 * 10**9,
        processes_max=64,
        output_bytes_per_second=10 * 2**20,
    )
    assert dict(spec.env) == {"A": "b=c", "E": ""}
    assert dict(spec.labels) == {"team": "search"}
    assert dict(spec.node_selector) == {"disk": "ssd"}
    assert spec.ttl.seconds == 5400
    assert spec.idle_timeout.seconds == 90
    assert spec.runtime == "gvisor"
    assert spec.image == "python"
    assert spec.priority == -5
    assert spec.on_node_loss == pb.ON_NODE_LOSS_RESCHEDULE
    shown = inline("sandbox", "info", "web").stdout.decode()
    for text in ("1 a/b, 2 a/gpu", "cpu 1.5, memory 1Gi", "1m30s", "reschedule, without its files"):
        assert text in shown


def test_create_waits_until_the_sandbox_is_ready_or_has_failed(
    inline: Run, fake: FakePrism
) -> None:
    data = json.loads(inline("create", "--name", "web", "-o", "json").stdout)
    assert data["name"] == "web"
    assert data["state"] == "READY"
    assert data["node_name"] == "agent-1"
    # a number, not text
    assert data["revision"] == 2
    assert data["end_time"] is None
    fake.states_after_create = [pb.SANDBOX_STATE_FAILED]
    result = inline("create", "db", status=1)
    assert result.stdout == b""
    assert b"sandbox db is FAILED" in result.stderr
    assert inline("create", "--no-wait").stdout == b"cosmic-dragon-3f2a\n"


def test_create_that_stays_pending_says_why(inline: Run, fake: FakePrism, slack: int) -> None:
    fake.states_after_create = []
    fake.at_create["placement"] = [
        pb.PlacementRefusal(node_name="agent-1", reason="needs 4096 MiB, 512 MiB free")
    ]
    result = inline(
        "--request-timeout", str(slack), "sandbox", "create", "web", "--memory", "4Gi", status=1
    )
    line = result.stderr.decode()
    assert f"sandbox web is still PENDING after {slack} s" in line
    assert "agent-1: needs 4096 MiB, 512 MiB free" in line
    assert "prismctl sandbox info web" in line


@pytest.mark.parametrize("command", [("web",), ("web", "--count", "2")], ids=" ".join)
def test_create_fails_at_once_if_no_node_can_run_the_sandbox_unless_it_may_wait(
    inline: Run, fake: FakePrism, command: tuple[str, ...]
) -> None:
    fake.states_after_create = []
    fake.at_create["reason"] = "NO_SUITABLE_NODE"
    why = "lacks the label gpu=a100"
    fake.at_create["placement"] = [
        pb.PlacementRefusal(node_name=f"agent-{k}", reason=why) for k in (1, 2)
    ]
    result = inline("--request-timeout", "20", "sandbox", "create", *command, status=1)
    text = result.stderr.decode()
    assert re.search(r"no node can run sandbox web\S*: agent-1, agent-2: lacks the label", text)
    assert "prismctl create --wait-for-node" in text
    assert not fake.sandboxes
    fake.states_after_create = [pb.SANDBOX_STATE_READY]
    result = inline("create", "--wait-for-node", *command)
    assert "waits for a node: agent-1, agent-2: lacks the label" in result.stderr.decode()


def test_a_wait_continues_after_a_broken_watch_and_a_compacted_revision(
    inline: Run, fake: FakePrism
) -> None:
    fake.states_after_create = [
        pb.SANDBOX_STATE_SCHEDULED,
        pb.SANDBOX_STATE_STARTING,
        pb.SANDBOX_STATE_READY,
    ]
    fake.stream_breaks.extend([1, 0])
    assert inline("create", "web").stdout == b"web\n"
    assert [one.revision for one in fake.requests("WatchSandboxes")] == [1, 2, 2]
    fake.compacted = 100
    assert inline("create", "two").stdout == b"two\n"
    assert fake.requests("GetSandbox")[-1].sandbox == "sb-two"


def test_ls_filters_and_sorts(inline: Run, fake: FakePrism) -> None:
    for name, state in (
        ("c", pb.SANDBOX_STATE_READY),
        ("a", pb.SANDBOX_STATE_LOST),
        ("b", pb.SANDBOX_STATE_READY),
    ):
        fake.put(name, state, node_name=f"agent-{name}")
    assert inline("ls", "-o", "name", "--sort", "name").stdout == b"a\nb\nc\n"
    assert inline("ls", "-o", "name", "--sort", "age").stdout == b"c\na\nb\n"
    assert inline("ls", "-o", "name", "--state", "ready").stdout == b"c\nb\n"
    assert inline("-o", "yaml", "ls", "-o", "name").stdout == b"c\na\nb\n"  # the last one wins
    # A node that was removed can still have sandboxes.
    inline("ls", "--node", "agent-a")
    assert fake.requests("ListSandboxes")[-1].node == "agent-a"


def test_watch_goes_on_after_a_broken_stream_and_a_compacted_revision(
    spawn: Spawn, fake: FakePrism
) -> None:
    fake.put("old")
    fake.stream_breaks.extend([1, 1])
    process = spawn("ls", "--watch", "--state", "ready")

    def read(count: int) -> list[str]:
        return [" ".join(process.stdout.readline().decode().split()[:2]) for _ in range(count)]

    assert read(2) == ["NAME STATE", "old READY"]
    fake.put("web", pb.SANDBOX_STATE_PENDING)
    fake.put("web")
    assert read(1) == ["web READY"]
    with fake.changed:
        fake.compacted = fake.revision + 2
        fake.put("old", pb.SANDBOX_STATE_DELETED)
        fake.put("new")
    assert read(2) == ["new READY", "old DELETED"]
    fake.put("web", pb.SANDBOX_STATE_STOPPED)  # no longer matches the filter: shown once more
    assert read(1) == ["web STOPPED"]
    process.send_signal(signal.SIGINT)
    assert process.wait(20) == 130
    assert process.stderr.read() == b""


def test_watch_does_not_report_a_sandbox_that_left_the_filter_as_deleted(
    inline: Run, fake: FakePrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    failures = [errors.CompactedError("compacted"), errors.PermissionDeniedError("the end")]

    def miss_a_change(_: object) -> None:
        fake.put("web", pb.SANDBOX_STATE_STOPPED)
        raise failures.pop(0)

    fake.put("web")
    fake.put("other", pb.SANDBOX_STATE_LOST)
    monkeypatch.setattr(fake, "WatchSandboxes", miss_a_change)
    lines = inline("ls", "--watch", "--state", "ready", status=1).stdout.splitlines()
    assert [line.split()[1] for line in lines] == [b"STATE", b"READY", b"STOPPED"]


def test_watch_drops_a_sandbox_whose_label_has_changed(
    inline: Run, fake: FakePrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    def changes(request: pb.WatchSandboxesRequest) -> Iterator[pb.WatchSandboxesResponse]:
        for state in (pb.SANDBOX_STATE_PAUSED, pb.SANDBOX_STATE_STOPPED):
            sandbox = fake.put("web", state, spec={"labels": {"team": "blue"}})
            if request.label_selector.items() <= sandbox.spec.labels.items():
                yield pb.WatchSandboxesResponse(sandboxes=[sandbox], revision=sandbox.revision)
        raise errors.PermissionDeniedError("the end")

    fake.put("web", spec={"labels": {"team": "red"}})
    monkeypatch.setattr(fake, "WatchSandboxes", changes)
    lines = inline("ls", "--watch", "--label", "team=red", status=1).stdout.splitlines()
    # It is shown once more, as with the other filters.
    assert [line.split()[1] for line in lines] == [b"STATE", b"READY", b"PAUSED"]


def test_info_does_not_wait_long_for_the_status_of_the_start_command(
    inline: Run, fake: FakePrism
) -> None:
    fake.put("web", spec=pb.SandboxSpec(start_command={}))
    fake.fail("GetExec", errors.NoLeaderError("no leader", retry_after_s=3))
    assert b"the command of the image" in inline("sandbox", "info", "web", "--stale").stdout
    assert len(fake.requests("GetExec")) == 1


def test_info_marks_a_truncated_value(inline: Run, fake: FakePrism) -> None:
    fake.put("web", spec=pb.SandboxSpec(env={"LONG": "x" * 300}))
    assert "x…\n" in inline("sandbox", "info", "web").stdout.decode()


def test_a_repeated_name_is_changed_once(inline: Run, fake: FakePrism) -> None:
    fake.put("web")
    inline("stop", "web", "web", "--no-wait")
    assert len(fake.requests("StopSandbox")) == 1


def test_pending_sandbox_is_explained_without_control_characters(
    inline: Run, fake: FakePrism
) -> None:
    refusal = pb.PlacementRefusal(node_name="agent-1", reason="512 MiB free\x1b[31m")
    fake.put("web", pb.SANDBOX_STATE_PENDING, placement=[refusal])
    for words in (["ls"], ["info", "web"], ["explain", "web"]):
        assert re.search(rb"agent-1.* 512 MiB free\\x1b", inline("sandbox", *words).stdout)


def test_changes_of_the_state_wait_for_their_result(inline: Run, fake: FakePrism) -> None:
    def state_after(*words: str) -> str:
        return str(json.loads(inline("sandbox", *words, "web", "-o", "json").stdout)["state"])

    fake.put("web")
    assert state_after("stop", "--grace-period", "10s") == "STOPPED"
    assert fake.requests("StopSandbox")[0].grace_period.seconds == 10
    assert [*map(state_after, ("start", "pause", "resume"))] == ["READY", "PAUSED", "READY"]
    fake.answers["PauseSandbox"] = fake.put("web", reason="PAUSE_FAILED", message="no cgroup")
    result = inline("sandbox", "pause", "web", status=1)
    assert b"sandbox web is still READY: no cgroup" in result.stderr


def test_a_change_of_a_restorable_sandbox_waits_as_long_as_in_the_sdk(
    inline: Run, fake: FakePrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    wait = AsyncMock(return_value=fake.put("web", spec={"on_node_loss": pb.ON_NODE_LOSS_RESTORE}))
    monkeypatch.setattr("prism_client.aio.operations.sandboxes.wait_until", wait)
    inline("start", "web")
    assert wait.call_args.args[-1] == SANDBOX_WAIT_S


def piece(
    seconds: int, data: bytes, stream: int = pb.OUTPUT_STREAM_STDOUT
) -> pb.StreamLogsResponse:
    return pb.StreamLogsResponse(
        exec_id="ex-1",
        time=Timestamp(seconds=seconds),
        stream=stream,  # type: ignore[arg-type]
        data=data,
    )


def test_info_reads_stale_data_only_if_asked(inline: Run, fake: FakePrism) -> None:
    fake.put("web")
    inline("sandbox", "info", "web")
    inline("sandbox", "info", "web", "--stale")
    is_stale = [each.consistency == pb.CONSISTENCY_STALE for each in fake.requests("GetSandbox")]
    assert is_stale == [False, True]


def test_stale_reads_do_not_need_a_leader(inline: Run, fake: FakePrism) -> None:
    inline("ls", "--stale", "--node", "a")
    inline("ls")
    asked = [one.consistency for one in fake.requests("ListSandboxes")]
    assert asked == [pb.CONSISTENCY_STALE, pb.CONSISTENCY_LINEARIZABLE]
    inline("ls", "--stale", "--watch", status=2)


def test_logs_as_json_are_records(cli: Run, fake: FakePrism) -> None:
    error = piece(2, b"e\n", pb.OUTPUT_STREAM_STDERR)
    fake.logs = [piece(1, b"a\xc3"), error, piece(3, b"\xa9")]
    result = cli("-o", "json", "sandbox", "logs", "web")
    records = [json.loads(line) for line in result.stdout.splitlines()]
    shown = [(one["stream"], one["data"]) for one in records]
    assert shown == [("STDOUT", "a"), ("STDERR", "e\n"), ("STDOUT", "é")]
    assert result.stderr == b""


def test_logs_as_json_show_an_incomplete_last_character(inline: Run, fake: FakePrism) -> None:
    fake.logs = [piece(1, b"caf\xe9")]
    lines = inline("-o", "json", "logs", "web").stdout.splitlines()
    assert "".join(json.loads(line)["data"] for line in lines) == "caf\ufffd"


def test_logs_are_unchanged_and_complete_after_a_broken_connection(
    cli: Run, fake: FakePrism
) -> None:
    error = piece(3, b"e", pb.OUTPUT_STREAM_STDERR)
    fake.logs = [piece(1, b"\xff"), piece(2, b"b"), piece(2, b"c"), piece(2, b"d"), error]
    fake.stream_breaks.extend([3, 2])
    result = cli("logs", "-f", "web", "--tail", "5", "--exec", "main")
    assert result.stdout == b"\xffbcd"
    assert result.stderr == b"e"
    first, _, last = fake.requests("StreamLogs")
    assert first.tail_lines == 5
    assert first.exec_id == "main"
    assert not first.HasField("since")
    assert not last.HasField("tail_lines"), "the first lines are known, so none may be left out"


def test_logs_begin_at_a_time_or_an_age(inline: Run, fake: FakePrism) -> None:
    inline("logs", "web", "--since", "2025-01-31T13:00:00+01:00")
    inline("logs", "web", "--since", "1d")
    exact, age = (one.since for one in fake.requests("StreamLogs"))
    assert exact.ToJsonString() == "2025-01-31T12:00:00Z"
    assert age.seconds == pytest.approx(time.time() - 86_400, abs=600)


def test_the_timeout_of_logs_limits_the_silence_of_the_server_but_not_of_the_reader(
    spawn: Spawn, fake: FakePrism, slack: int
) -> None:
    fake.logs = [piece(1, bytes(2**16))] * 100
    fake.logs_end = False
    process = spawn("--request-timeout", f"{slack}s", "logs", "web")
    assert process.stdout.read(1) == b"\0"
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(1.2 * slack)
    assert len(process.stdout.read()) == 100 * 2**16 - 1
    assert process.wait(20) == 1
    assert (
        b"sent nothing for %d s; wait longer with --request-timeout" % slack
        in process.stderr.read()
    )


def test_logs_can_have_timestamps(cli: Run, fake: FakePrism) -> None:
    fake.logs = [piece(1, b"a\nb"), piece(2, b"c\n"), piece(3, b"e\n", pb.OUTPUT_STREAM_STDERR)]
    fake.logs += [piece(4, b"d"), pb.StreamLogsResponse(exec_id="other", stream=1, data=b"x\n")]
    result = cli("sandbox", "logs", "--timestamps", "web")
    assert result.stdout.splitlines() == [
        b"1970-01-01T00:00:01.000000Z a",
        b"1970-01-01T00:00:01.000000Z bc",
        b"1970-01-01T00:00:04.000000Z d",
        b"1970-01-01T00:00:00.000000Z x",
    ]
    assert result.stderr == b"1970-01-01T00:00:03.000000Z e\n"
