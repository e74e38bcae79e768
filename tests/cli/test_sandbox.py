"""`prismctl sandbox` create, ls, info, start, stop, pause, resume, rm and logs."""

import json
import re
import signal
import subprocess
import time

import pytest
import yaml
from google.protobuf.timestamp_pb2 import Timestamp
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.sandbox.logs import Timestamper
from tests.cli.conftest import Run, Spawn
from tests.cli.fake_prism import FakePrism


def test_create_sends_all_options(inline: Run, fake: FakePrism) -> None:
    inline(
        "sandbox", "create", "web", "--cpu", "1.5", "--memory", "1Gi", "--disk", "2G",
        "--processes", "64", "--env", "A=b=c", "--env", "E=", "--label", "team=search",
        "--ttl", "1h30m", "--idle-timeout", "90s", "--runtime", "gvisor", "--image", "python",
        "--node-selector", "disk=ssd", "--on-node-loss", "reschedule", "--priority", "-5",
        "--request-id", "mine", "--output-rate", "10Mi",
    )  # fmt: skip
    (request,) = fake.requests("CreateSandbox")
    spec = request.spec
    assert (request.name, request.request_id) == ("web", "mine")
    assert spec.limits == pb.Limits(
        cpu_millicores=1500,
        memory_bytes=2**30,
        disk_bytes=2 * 10**9,
        processes_max=64,
        output_bytes_per_second=10 * 2**20,
    )
    assert dict(spec.env) == {"A": "b=c", "E": ""}
    assert (dict(spec.labels), dict(spec.node_selector)) == ({"team": "search"}, {"disk": "ssd"})
    assert (spec.ttl.seconds, spec.idle_timeout.seconds) == (5400, 90)
    assert (spec.runtime, spec.image, spec.priority) == ("gvisor", "python", -5)
    assert spec.on_node_loss == pb.ON_NODE_LOSS_RESCHEDULE


def test_info_says_what_a_sandbox_loses_when_its_place_is_taken(inline: Run) -> None:
    inline("create", "a", "--priority", "batch", "--on-preemption", "requeue")
    text = inline("sandbox", "info", "a").stdout.decode()
    assert re.search(r"^Priority: +batch$", text, re.MULTILINE)
    assert re.search(r"^On preemption: +requeue, without its files$", text, re.MULTILINE)


def test_devices_are_counts_of_each_kind(inline: Run, fake: FakePrism) -> None:
    inline("create", "a", "--device", "nvidia.com/gpu=2", "--device", "node.local/fuse")
    (request,) = fake.requests("CreateSandbox")
    assert dict(request.spec.devices) == {"nvidia.com/gpu": 2, "node.local/fuse": 1}
    assert "2 nvidia.com/gpu" in inline("sandbox", "info", "a").stdout.decode()
    data = json.loads(inline("sandbox", "info", "a", "-o", "json").stdout)
    assert data["spec"]["devices"] == {"nvidia.com/gpu": 2, "node.local/fuse": 1}
    for wrong in ("nvidia.com/gpu=all", "nvidia.com/gpu=0"):
        result = inline("create", "--device", wrong)
        assert result.returncode == 2
        assert "write nvidia.com/gpu=2 for two devices" in " ".join(result.stderr.decode().split())


def test_create_waits_until_the_sandbox_is_ready_or_has_failed(
    inline: Run, fake: FakePrism
) -> None:
    data = json.loads(inline("create", "--name", "web", "-o", "json").stdout)
    assert (data["name"], data["state"], data["node_name"]) == ("web", "READY", "agent-1")
    assert (data["revision"], data["end_time"]) == (2, None)  # a number, not text
    fake.states_after_create = [pb.SANDBOX_STATE_FAILED]
    result = inline("create", "db")
    assert (result.returncode, result.stdout) == (1, b"")
    assert b"sandbox db is FAILED" in result.stderr
    assert inline("create", "--no-wait").stdout == b"cosmic-dragon-3f2a\n"


def test_create_that_stays_pending_says_why(inline: Run, fake: FakePrism, slack: int) -> None:
    fake.states_after_create = []
    fake.placement = [
        pb.PlacementRefusal(node_name="agent-1", reason="needs 4096 MiB, 512 MiB free")
    ]
    result = inline("--timeout", str(slack), "sandbox", "create", "web", "--memory", "4Gi")
    assert result.returncode == 1
    line = result.stderr.decode()
    assert f"sandbox web is still PENDING after {slack} s" in line
    assert "agent-1: needs 4096 MiB, 512 MiB free" in line
    assert "prismctl sandbox info web" in line


@pytest.mark.parametrize(
    "command",
    [("create", "web"), ("create", "web", "--count", "2"), ("run", "--", "count")],
    ids=" ".join,
)
def test_sandbox_that_no_node_can_take_is_reported_before_the_wait_ends(
    inline: Run, fake: FakePrism, command: tuple[str, ...]
) -> None:
    fake.placement = [pb.PlacementRefusal(node_name="agent-1", reason="start it with --egress")]
    result = inline("sandbox", *command)
    (line,) = result.stderr.decode().splitlines()
    assert re.fullmatch(
        r"prismctl: sandbox \S+ waits for a node: agent-1: start it with --egress", line
    )


@pytest.mark.parametrize("command", [("web",), ("web", "--count", "2")], ids=" ".join)
def test_create_fails_at_once_if_no_node_can_run_the_sandbox_unless_it_may_wait(
    inline: Run, fake: FakePrism, command: tuple[str, ...]
) -> None:
    fake.states_after_create = []
    fake.reason_at_create = "NO_SUITABLE_NODE"
    why = "lacks the label gpu=a100"
    fake.placement = [pb.PlacementRefusal(node_name=f"agent-{k}", reason=why) for k in (1, 2)]
    result = inline("--timeout", "20", "sandbox", "create", *command)
    assert result.returncode == 1
    text = result.stderr.decode()
    assert re.search(r"no node can run sandbox web\S*: agent-1, agent-2: lacks the label", text)
    assert "prismctl create --wait-for-node" in text
    assert not fake.sandboxes
    fake.states_after_create = [pb.SANDBOX_STATE_READY]
    result = inline("create", "--wait-for-node", *command)
    assert result.returncode == 0, result.stderr
    assert "waits for a node: agent-1, agent-2: lacks the label" in result.stderr.decode()


def test_a_wait_continues_after_a_broken_watch_and_a_compacted_revision(
    inline: Run, fake: FakePrism
) -> None:
    fake.states_after_create = [
        pb.SANDBOX_STATE_SCHEDULED,
        pb.SANDBOX_STATE_STARTING,
        pb.SANDBOX_STATE_READY,
    ]
    fake.watch_breaks.extend([1, 0])
    assert inline("create", "web").stdout == b"web\n"
    assert [one.revision for one in fake.requests("WatchSandboxes")] == [1, 2, 2]
    fake.compacted = 100
    assert inline("create", "two").stdout == b"two\n"
    assert fake.requests("GetSandbox")[-1].sandbox == "sb-two"


def test_ls_writes_a_plain_table_to_a_pipe(inline: Run, fake: FakePrism) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY, node_name="agent-1", runtime="fake")
    fake.put("db", pb.SANDBOX_STATE_FAILED, reason="OUT_OF_MEMORY")
    lines = inline("ls").stdout.decode().splitlines()
    assert lines[0].split() == ["NAME", "STATE", "NODE", "RUNTIME", "AGE", "REASON"]
    assert re.match(r"web   READY   agent-1  fake \(runs nothing\)  \d+d  -$", lines[1])
    assert re.match(r"db    FAILED  -        -                    \d+d  OUT_OF_MEMORY$", lines[2])
    assert "\x1b" not in "".join(lines)


def test_ls_filters_and_sorts(inline: Run, fake: FakePrism) -> None:
    for name, state in (("c", pb.SANDBOX_STATE_READY), ("a", pb.SANDBOX_STATE_LOST),
                        ("b", pb.SANDBOX_STATE_READY)):  # fmt: skip
        fake.put(name, state, node_name=f"agent-{name}")
    assert inline("ls", "-o", "name", "--sort", "name").stdout == b"a\nb\nc\n"
    assert inline("ls", "-o", "name", "--sort", "age").stdout == b"c\na\nb\n"
    assert inline("ls", "-o", "name", "--state", "ready").stdout == b"c\nb\n"
    assert inline("-o", "yaml", "ls", "-o", "name").stdout == b"c\na\nb\n"  # the last one wins
    assert inline("ls", "--state", "odd").returncode == 2
    inline("ls", "--label", "team=x", "--node", "agent-1")
    last = fake.requests("ListSandboxes")[-1]
    assert (dict(last.label_selector), last.node) == ({"team": "x"}, "agent-1")


@pytest.mark.parametrize("form", ["json", "yaml"])
def test_lists_are_valid_json_and_yaml(inline: Run, fake: FakePrism, form: str) -> None:
    assert yaml.safe_load(inline("-o", form, "sandbox", "ls").stdout) == []
    fake.put("web", pb.SANDBOX_STATE_READY)
    (data,) = yaml.safe_load(inline("-o", form, "sandbox", "ls").stdout)
    assert (data["name"], data["state"]) == ("web", "READY")


def test_watch_goes_on_after_a_broken_stream_and_a_compacted_revision(
    spawn: Spawn, fake: FakePrism
) -> None:
    fake.put("old", pb.SANDBOX_STATE_READY)
    fake.watch_breaks.extend([1, 1])
    process = spawn("ls", "--watch", "--state", "ready")

    def read(count: int) -> list[str]:
        return [" ".join(process.stdout.readline().decode().split()[:2]) for _ in range(count)]

    assert read(2) == ["NAME STATE", "old READY"]
    fake.put("web", pb.SANDBOX_STATE_PENDING)
    fake.put("web", pb.SANDBOX_STATE_READY)
    assert read(1) == ["web READY"]
    with fake.changed:
        fake.compacted = fake.revision + 2
        fake.put("old", pb.SANDBOX_STATE_DELETED)
        fake.put("new", pb.SANDBOX_STATE_READY)
    assert read(2) == ["new READY", "old DELETED"]
    fake.put("web", pb.SANDBOX_STATE_STOPPED)  # no longer matches the filter: shown once more
    assert read(1) == ["web STOPPED"]
    process.send_signal(signal.SIGINT)
    assert (process.wait(20), process.stderr.read()) == (130, b"")


def test_info_says_why_each_node_refuses_a_pending_sandbox(inline: Run, fake: FakePrism) -> None:
    fake.put(
        "web",
        pb.SANDBOX_STATE_PENDING,
        spec=pb.SandboxSpec(env={"A": "x\x1b[31m"}, limits=pb.Limits(cpu_millicores=500)),
        placement=[
            pb.PlacementRefusal(node_name="agent-1", reason="512 MiB free"),
            pb.PlacementRefusal(node_name="agent-2", reason="is cordoned"),
        ],
    )
    text = inline("sandbox", "info", "web").stdout.decode()
    assert "State:" in text
    assert "PENDING: no node has been chosen yet" in text
    assert "Waits for:   agent-1: 512 MiB free" in text
    assert "             agent-2: is cordoned" in text
    assert "cpu 500m" in text
    assert "Network:     none" in text
    assert "\x1b" not in text


def test_info_of_a_lost_sandbox_has_the_last_contact(inline: Run, fake: FakePrism) -> None:
    seen = Timestamp(seconds=1_700_000_000)
    fake.put("web", pb.SANDBOX_STATE_LOST, reason="NODE_LOST", last_seen_time=seen)
    text = inline("sandbox", "info", "web").stdout.decode()
    assert re.search(r"LOST: NODE_LOST, last seen 2023-11-1\d \d\d:\d\d:\d\d \(\d+d ago\)", text)


def test_changes_of_the_state_wait_for_their_result(inline: Run, fake: FakePrism) -> None:
    def state_after(*words: str) -> str:
        return str(json.loads(inline("sandbox", *words, "web", "-o", "json").stdout)["state"])

    fake.put("web", pb.SANDBOX_STATE_READY)
    assert state_after("stop", "--grace", "10s") == "STOPPED"
    assert fake.requests("StopSandbox")[0].grace_period.seconds == 10
    assert [*map(state_after, ("start", "pause", "resume"))] == ["READY", "PAUSED", "READY"]
    fake.cannot_pause = "it runs without a cgroup"
    result = inline("sandbox", "pause", "web")
    assert result.returncode == 1
    assert b"sandbox web is still READY: it runs without a cgroup" in result.stderr


def test_rm_reports_each_name(inline: Run, fake: FakePrism) -> None:
    fake.put("a", pb.SANDBOX_STATE_READY)
    fake.put("c", pb.SANDBOX_STATE_LOST)
    result = inline("rm", "-f", "a", "b", "c")
    assert (result.returncode, result.stdout) == (1, b"a\nc\n")
    assert result.stderr.startswith(b"prismctl: no sandbox is named 'b'")
    assert not fake.sandboxes
    assert all(one.force and one.wait for one in fake.requests("DeleteSandbox"))
    assert len({one.request_id for one in fake.requests("DeleteSandbox")}) == 3


def piece(
    seconds: int, data: bytes, stream: int = pb.OUTPUT_STREAM_STDOUT
) -> pb.StreamLogsResponse:
    return pb.StreamLogsResponse(
        exec_id="ex-1",
        time=Timestamp(seconds=seconds),
        stream=stream,  # type: ignore[arg-type]
        data=data,
    )


def test_stale_reads_do_not_need_a_leader(inline: Run, fake: FakePrism) -> None:
    inline("ls", "--stale")
    inline("ls")
    asked = [one.consistency for one in fake.requests("ListSandboxes")]
    assert asked == [pb.CONSISTENCY_STALE, pb.CONSISTENCY_LINEARIZABLE]
    assert inline("ls", "--stale", "--watch").returncode == 2


def test_logs_as_json_are_records(cli: Run, fake: FakePrism) -> None:
    error = piece(2, b"e\n", pb.OUTPUT_STREAM_STDERR)
    fake.logs = [piece(1, b"a\xc3"), error, piece(3, b"\xa9")]
    result = cli("-o", "json", "sandbox", "logs", "web")
    records = [json.loads(line) for line in result.stdout.splitlines()]
    shown = [(one["stream"], one["data"]) for one in records]
    assert shown == [("STDOUT", "a"), ("STDERR", "e\n"), ("STDOUT", "é")]
    assert result.stderr == b""


def test_logs_are_unchanged_and_complete_after_a_broken_connection(
    cli: Run, fake: FakePrism
) -> None:
    error = piece(3, b"e", pb.OUTPUT_STREAM_STDERR)
    fake.logs = [piece(1, b"\xff"), piece(2, b"b"), piece(2, b"c"), piece(2, b"d"), error]
    fake.log_breaks.extend([3, 2])
    result = cli("logs", "-f", "web", "--tail", "5", "--exec", "main")
    assert (result.stdout, result.stderr) == (b"\xffbcd", b"e")
    first, _, last = fake.requests("StreamLogs")
    assert (first.tail_lines, first.exec_id, first.HasField("since")) == (5, "main", False)
    assert not last.HasField("tail_lines"), "the first lines are known, so none may be left out"


def test_logs_begin_at_a_time_or_an_age(inline: Run, fake: FakePrism) -> None:
    inline("logs", "web", "--since", "2025-01-31T13:00:00+01:00")
    inline("logs", "web", "--since", "1d")
    exact, age = (one.since for one in fake.requests("StreamLogs"))
    assert exact.ToJsonString() == "2025-01-31T12:00:00Z"
    assert age.seconds == pytest.approx(time.time() - 86_400, abs=600)
    assert inline("logs", "web", "--since", "2025-99").returncode == 2


def test_the_timeout_of_logs_limits_the_silence_of_the_server_but_not_of_the_reader(
    spawn: Spawn, fake: FakePrism, slack: int
) -> None:
    fake.logs, fake.logs_end = [piece(1, bytes(2**16))] * 100, False
    process = spawn("--timeout", f"{slack}s", "logs", "web")
    assert process.stdout.read(1) == b"\0"
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(1.2 * slack)
    assert len(process.stdout.read()) == 100 * 2**16 - 1
    assert process.wait(20) == 1
    assert b"sent nothing for %d s; wait longer with --timeout" % slack in process.stderr.read()


def test_explain_says_what_a_sandbox_waits_for(inline: Run, fake: FakePrism) -> None:
    box = fake.put("web", pb.SANDBOX_STATE_PENDING)
    box.explanation.append("3 waiting sandboxes are more important or older.")
    box.placement.add(node_name="worker1", reason="needs 4 of CPU, 1 free")
    result = inline("sandbox", "explain", "web")
    assert result.stdout.decode().splitlines() == [
        "web is PENDING.",
        "3 waiting sandboxes are more important or older.",
        "",
        "NODE     WHY NOT THERE",
        "worker1  needs 4 of CPU, 1 free",
    ]
    assert fake.requests("GetSandbox")[-1].with_explanation


def test_logs_can_have_timestamps(cli: Run, fake: FakePrism) -> None:
    fake.logs = [piece(1, b"a\nb"), piece(2, b"c\n"), piece(3, b"e\n", pb.OUTPUT_STREAM_STDERR)]
    result = cli("sandbox", "logs", "--timestamps", "web")
    assert result.stdout.splitlines() == [
        b"1970-01-01T00:00:01.000000Z a",
        b"1970-01-01T00:00:01.000000Z bc",
    ]
    assert result.stderr == b"1970-01-01T00:00:03.000000Z e\n"


def test_lines_with_timestamps_do_not_mix_commands() -> None:
    timestamper = Timestamper()
    other = piece(2, b"x\n\xff")
    other.exec_id = "ex-2"
    written = b"".join(
        timestamper.add_times(one)
        for one in (piece(1, b"a"), piece(1, b""), other, piece(3, b"b\n"))
    )
    assert [line.partition(b" ")[2] for line in written.split(b"\n")] == [
        b"a", b"x", b"\xff", b"b", b"",
    ]  # fmt: skip
