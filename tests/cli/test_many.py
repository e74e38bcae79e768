"""Commands for several sandboxes: create --count and -f, rm by labels, several names."""

import json
import signal
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import AsyncSandbox
from prism_contract import errors
from tests.cli.runners import Run, Spawn
from tests.rigs.fakes.execs import WAIT_S
from tests.rigs.fakes.prism import FakePrism


def test_failures_are_listed_and_the_other_requests_succeed(inline: Run, fake: FakePrism) -> None:
    fake.put("w-2")
    result = inline(
        "create", "--count", "3", "--name", "w", "--request-id", "r", "-o", "json", status=1
    )
    assert [one["name"] for one in json.loads(result.stdout)] == ["w-1", "w-3"]
    assert b"prismctl: a sandbox is named 'w-2' already" in result.stderr
    assert b"1 of 3 failed" in result.stderr
    sent = fake.requests("BatchCreateSandboxes")[0].requests
    assert [one.request_id for one in sent] == ["r-1", "r-2", "r-3"]
    stopped = inline("stop", "w-1", "none", "w-3", status=1)
    assert stopped.stdout == b"w-1\nw-3\n"
    assert stopped.stderr.startswith(b"prismctl: no sandbox is named 'none'")
    for words in (("sandbox", "update", "--cpu", "2"), ("rm",)):
        result = inline(*words, "w-1", "none", "w-3", status=1)
        assert result.stdout == b"w-1\nw-3\n"
        assert result.stderr == stopped.stderr
    assert all(one.wait and not one.force for one in fake.requests("DeleteSandbox"))


def test_a_full_queue_is_retried_with_the_same_request_ids(inline: Run, fake: FakePrism) -> None:
    fake.fail("BatchCreateSandboxes", errors.QueueFullError("full", retry_after_s=0.05))
    fake.fail("CreateSandbox", errors.QueueFullError("full", retry_after_s=0.05))
    result = inline("create", "--count", "2", "--name", "w", "--no-wait")
    assert result.stdout == b"w-1\nw-2\n"
    calls = fake.requests("BatchCreateSandboxes")
    ids = [[one.request_id for one in call.requests] for call in calls]
    assert ids[0] == ids[1]
    assert ids[2] == ids[0][:1]


def test_a_file_can_describe_several_sandboxes(inline: Run, fake: FakePrism) -> None:
    text = b"name: a\ncpu: 250m\nlabels: {job: 1, a: 022, b: 1:30}\n"
    text += b"---\n- name: b\n  ttl: 1h\n- memory: 1Gi\n"
    result = inline("create", "-f", "-", "--no-wait", stdin=text)
    assert result.stdout == b"a\nb\ncosmic-dragon-3f2a\n"
    first, second, third = fake.requests("BatchCreateSandboxes")[0].requests
    assert first.spec.limits.cpu_millicores == 250
    assert dict(first.spec.labels) == {"job": "1", "a": "022", "b": "1:30"}
    assert second.spec.ttl.seconds == 3600
    assert third.spec.limits.memory_bytes == 2**30


@pytest.mark.parametrize(
    "text", [b"[{name: a}, {name: b}]", b"{name: a}\n---\n{name: b}", b'[{"name": "a"}, name: b]']
)
def test_yaml_may_begin_like_json(inline: Run, text: bytes) -> None:
    assert inline("create", "-f", "-", "--no-wait", stdin=text).stdout == b"a\nb\n"


def test_a_file_with_the_extension_json_must_be_json(inline: Run, tmp_path: Path) -> None:
    (file := tmp_path / "a.json").write_text("{name: a}")
    assert b"is not JSON" in inline("create", "-f", str(file), status=2).stderr


def test_a_file_has_the_yaml_of_compose_files(inline: Run, fake: FakePrism) -> None:
    lines = [
        "\ufeff- &a {name: a, stateless: no, cpu: .5, image:}",
        "- &a",
        "  name:\tb\t# the second anchor wins",
        "  env: {COUNTRY: NO, DAY: 2025-02-03, VERSION: 1.10, URL: a?b}",
        "- {<<: *a, name: c}",
    ]
    inline("create", "-f", "-", "--no-wait", stdin="\r\n".join(lines).encode())
    first, second, third = fake.requests("BatchCreateSandboxes")[0].requests
    assert first.spec.limits.cpu_millicores == 500
    expected = {"COUNTRY": "NO", "DAY": "2025-02-03", "VERSION": "1.10", "URL": "a?b"}
    assert dict(second.spec.env) == expected
    assert dict(third.spec.env) == expected


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (b"name: a\nimagee: x\n", b"line 2: unknown key 'imagee'; did you mean image?"),
        (b'[{"name": "a"}, {"nam": "b"}]', b"item 1: unknown key 'nam'"),
        (b"env: {DEBUG: true}\n", b"line 1: env: "),
        (b"cpu: 1\nenv:\n\tA: b\n", b"line 3: is not YAML: has a tab"),
        (b"args: &a [*a]\n", b"too many or too deeply nested"),
        pytest.param(b"args: " + b"[" * 100_000, b"too deeply nested", id="deep"),
        (b'{"priority": 1' + b"0" * 5000 + b"}", b"has a number with too many digits"),
        (b"a: [\n", b"is not YAML"),
        (b'{"name": "a"\n "cpu": 1}', b"line 2: is not YAML"),
        pytest.param(b"[" * 100_000, b"too deeply nested", id="deep flow style"),
        (b"name: a\nname: b\n", b"line 2: 'name' is given twice"),
        (b'{"name": "a", "name": "b"}', b"'name' is given twice"),
        (b"env: {A: x, A: y}", b"line 1: 'A' is given twice"),
        (b"public_ports: [80, 0]", b"public_ports: must be from 1 to 65535"),
        (b"snapshot: a\nimage: b\n", b"snapshot: cannot be combined with image"),
        (b"processes: 0", b"line 1: processes: '0' is out of range"),
        (b"image: ''", b"'--image': is empty"),
        (b"request_id: ''", b"'--request-id': is empty"),
        (b"", b"describes no sandbox"),
    ],
)
def test_an_invalid_file_creates_nothing(
    inline: Run, fake: FakePrism, text: bytes, words: bytes
) -> None:
    result = inline("create", "-f", "-", stdin=text, status=2)
    assert words in result.stderr
    assert not fake.sandboxes


def test_rm_removes_by_label_or_all(inline: Run, fake: FakePrism) -> None:
    for name, job in (("a", "1"), ("b", "1"), ("c", "2")):
        fake.put(name, pb.SANDBOX_STATE_READY, spec=pb.SandboxSpec(labels={"job": job}))
    inline("rm", "--all", status=2)  # there is no terminal for a confirmation
    assert set(fake.sandboxes) == {"sb-a", "sb-b", "sb-c"}
    assert inline("rm", "--label", "job=1").stdout == b"a\nb\n"
    inline("rm", "a", "--all", status=2)
    assert inline("rm", "--all", "--yes").stdout == b"c\n"
    assert not fake.sandboxes


def test_rm_of_what_is_gone_is_a_success_unless_it_may_be_a_wrong_name(
    inline: Run, fake: FakePrism
) -> None:
    for name in "ab":
        fake.put(name, spec=pb.SandboxSpec(labels={"job": "1"}))
    for removed in (b"b\n", b""):  # of several, and of one
        fake.fail("DeleteSandbox", errors.NotFoundError("no sandbox 'sb-a'"))
        done = inline("rm", "-l", "job=1")
        assert done.stdout == removed
        assert done.stderr == b""
    inline("rm", "--force", "typo")
    assert fake.requests("DeleteSandbox")[-1].force
    inline("rm", "typo", status=1)


# ── Interruptions ────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("args", "participle"),
    [(["create", "--count", "2", "--name", "w"], "created"), (["rm", "w-1", "w-2"], "removed")],
)
def test_ctrl_c_waits_for_the_results_of_calls_under_way(
    spawn: Spawn, fake: FakePrism, args: list[str], participle: str
) -> None:
    fake.states_after_create = []
    fake.answer_gate.clear()
    if args[0] == "rm":
        fake.put("w-1")
        fake.put("w-2")
    process = spawn("sandbox", *args)
    fake.wait_for_call(f"{'Delete' if args[0] == 'rm' else 'Create'}Sandbox", 2)
    process.send_signal(signal.SIGINT)
    fake.answer_gate.set()
    out, text = process.communicate(timeout=WAIT_S)
    assert process.returncode == 130
    assert out == b"w-1\nw-2\n"
    assert text == f"prismctl: 2 of 2 sandboxes are {participle}\n".encode()


def test_created_names_are_written_when_the_wait_fails(inline: Run, fake: FakePrism) -> None:
    fake.fail("WatchSandboxes", errors.PrismError("it broke"))
    result = inline("create", "--count", "2", "--name", "w", status=1)
    assert result.stdout == b"w-1\nw-2\n"
    assert result.stderr == b"prismctl: 2 of 2 sandboxes are created\nprismctl: it broke\n"


@pytest.mark.parametrize(
    "words", [("--history", "0", "-f", "-"), ("--no-wait", "--compose", "."), ("--snapshot", "")]
)
def test_create_ignores_no_option(inline: Run, words: tuple[str, ...]) -> None:
    assert words[0].encode() in inline("create", *words, stdin=b"name: a", status=2).stderr


def test_the_names_of_services_include_their_region(
    inline: Run, fake: FakePrism, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    record = fake.put("web", region="west")
    start = AsyncMock(side_effect=lambda connection, *_: {"web": AsyncSandbox(connection, record)})
    monkeypatch.setattr("prism_cli.sandbox.create.compose.start_project", start)
    (tmp_path / "compose.yaml").write_text("name: a\nservices: {web: {image: nginx}}")
    assert inline("create", "--compose", str(tmp_path)).stdout == b"west/web\n"


def test_a_file_can_turn_off_what_the_environment_turns_on(inline: Run, fake: FakePrism) -> None:
    text = b"- {name: a, repeat_with_network: false}\n- {name: b}"
    inline("create", "-f", "-", "--no-wait", stdin=text, env={"PRISM_REPEAT_WITH_NETWORK": "1"})
    sent = fake.requests("BatchCreateSandboxes")[0].requests
    assert [each.spec.repeat_with_network for each in sent] == [False, True]


def test_a_file_with_an_empty_snapshot_name_is_refused(inline: Run) -> None:
    result = inline("create", "-f", "-", stdin=b"snapshot: ''", status=2)
    assert b"line 1: snapshot: is empty" in result.stderr


def test_the_hint_after_a_failed_wait_includes_the_region(inline: Run, fake: FakePrism) -> None:
    fake.fail("WatchSandboxes", errors.PrismError("it broke"))
    assert b"prismctl sandbox info west/web" in inline("create", "west/web", status=1).stderr


def test_a_name_that_was_taken_is_not_offered_for_removal(inline: Run, fake: FakePrism) -> None:
    fake.put("w-2")
    fake.states_after_create = [pb.SANDBOX_STATE_FAILED]
    text = inline("create", "w", "--count", "2", status=1).stderr
    assert b"2 of 2 failed; the names of FAILED sandboxes can be reused" in text
