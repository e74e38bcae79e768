"""No text of a step has the value of a secret, or the part of one that a cut has left."""

import asyncio
import json
import shlex
import threading
from collections.abc import Callable
from unittest.mock import Mock

import msgspec
import pytest
from prism.history.v1 import history_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.logs.steps import StepRecord
from prism_agent.data.logs.tracker import Changes
from prism_agent.data.workers.runner import JobRunner, WorkerLostError
from prism_agent.data.workers.stopping import on_stop
from prism_agent.sandboxes.history import appender, texts
from prism_agent.sandboxes.history.changed_paths import ChangedPaths
from prism_agent.sandboxes.history.hidden_values import HiddenValues
from prism_agent.sandboxes.history.texts import Programs, RawTexts, Redactor
from prism_agent.sandboxes.history.writer import StepWriter
from prism_contract.names import shorten
from tests.unit.agent.data.costs import cheap

KEY = "first-line\nsecond-line\nend"


def knowing(*values: str) -> Redactor:
    redactor = Redactor()
    for each in values:  # it remembers the earlier ones
        redactor.learn([each])
    return redactor


@pytest.mark.parametrize(
    ("values", "text", "cleaned"),
    [
        (["token", "token-of-admin"], "token-of-admin, token", "***, ***"),
        ([KEY], f"<{KEY}>", "<***>"),
        ([KEY], KEY.replace("\n", "\r\n"), "***\r\n***\r\nend"),
        (["sésame"], "open sés…", "open …"),
        (["sésame"], "open sés", "open sés"),
        (["", "token"], "a token", "a ***"),
    ],
    ids=["longest", "whole", "lines", "cut", "not cut", "empty"],
)
def test_values_are_replaced(values: list[str], text: str, cleaned: str) -> None:
    assert knowing(*values).text(text) == cleaned


@pytest.mark.parametrize("cut", range(1, 12))
def test_a_value_that_was_cut_is_left_out(cut: int) -> None:
    hidden = HiddenValues(frozenset(["0123456789ab"]))
    value = b"0123456789ab"
    assert hidden.data(value[cut:] + b" rest", lacks_begin=True) == b" rest"
    assert hidden.data(b"rest " + value[:cut], cuts=[5 + cut]) == b"rest "


@pytest.mark.parametrize("colour", ["", "\x1b[1m"])
@pytest.mark.parametrize("value", ["pg://me:pw@db.example/prod", f"x\n{KEY}", "a'… (1)pw"])
def test_a_cut_value_that_contains_another_is_left_out(value: str, colour: str) -> None:
    hidden = HiddenValues(frozenset([value, "db.example"]))
    for size in range(2, len(value) + 1):
        head, tail = (it[0] + colour + it[1:] for it in (value[:size], value[-size:]))
        assert not hidden.words([f"{head}…"])[0].strip("*…")
        assert not hidden.data(tail.encode(), lacks_begin=True).strip(b"*")


async def test_a_cancelled_append_keeps_its_jobs() -> None:
    loop = asyncio.get_running_loop()
    started = asyncio.Event()
    released = threading.Event()
    stop = Mock()

    def append() -> None:
        on_stop(stop)
        loop.call_soon_threadsafe(started.set)
        released.wait(60)

    async with asyncio.TaskGroup() as group:
        task = group.create_task(StepWriter._run_to_end(Mock(_project="p"), append))  # noqa: SLF001
        await started.wait()
        task.cancel()
        loop.call_later(0.01, released.set)
    assert task.cancelled()
    assert released.is_set()
    stop.assert_not_called()


def test_the_texts_of_a_step_are_cleaned_before_they_are_cut() -> None:
    step = history_pb2.Step(
        argv=["x" * 16_378 + "hunter2hunter2"],
        message="hunter2hunter2",
        gap="hunter2hunter2",
    )
    knowing("hunter2hunter2").finish(step, RawTexts(), 0)
    assert b"hun" not in step.SerializeToString()


def test_values_that_overlap_are_both_hidden() -> None:
    redactor = Redactor()
    redactor.learn(["first-and-shared", "shared-and-2nd"])
    assert redactor.text("<first-and-shared-and-2nd>") == "<***>"


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("abc-abc-abc", "abc-abc-abc-abc"),
        ("aaaa", "a" * 1001),
        ("aabaa", "aabaabaaabaabaa"),  # overlaps by two letters, and by one
    ],
    ids=["once", "often", "in two ways"],
)
def test_a_value_that_overlaps_itself_is_hidden_to_its_end(value: str, text: str) -> None:
    assert knowing(value).text(f"<{text}> <{value}>") == "<***> <***>"


@pytest.mark.parametrize(
    "marked",
    [b"\x1b[01;31m\x1b[Ksk-\x1b[m\x1b[K", b"sk\x1b(B-", b"sk-\x1b]8;;\x1b\\", b"s\bsk\bk-\b-"],
    ids=["grep", "tput", "link", "man"],
)
def test_what_a_terminal_does_not_show_hides_no_value(marked: bytes) -> None:
    redactor = knowing("0-sk-123456")
    assert redactor.data(b"KEY=0-%s123456\n" % marked) == b"KEY=***\n"
    hidden = HiddenValues(frozenset(["0-sk-123456"]))
    assert hidden.data(b"%s123456\n" % marked, lacks_begin=True) == b"\n"
    assert redactor.data(marked) == marked


def test_a_value_is_redacted_in_json() -> None:
    redactor = Redactor()
    redactor.learn(['pass"word'])
    assert redactor.text(r'edits=[{"new":"pass\"word"}]') == 'edits=[{"new":"***"}]'


#: Each part of it has a Z, and each encoding changes it.
VALUE = "ZZ'Z  Z\"Z\\Z\tZéZ\nZZ"
ARRIVALS: dict[str, Callable[[str], list[str]]] = {
    "plain": lambda it: [it],
    "json": lambda it: [json.dumps(it)],
    "quoted": lambda it: [shlex.quote(it)],
    "error": lambda it: [shorten(it, 20_000)],
    "words": str.split,
    "colours": lambda it: [it.replace("é", "\x1b[1mé")],
}


@pytest.mark.parametrize("arrival", ARRIVALS)
@pytest.mark.parametrize("case", ["stored", "gap", "quota", "full disk", "value unknown"])
def test_no_field_of_a_stored_step_has_a_part_of_a_value(
    arrival: str, case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    fields = {it.name: it for it in history_pb2.Step.DESCRIPTOR.fields}
    names = {name for name, it in fields.items() if it.type in (it.TYPE_STRING, it.TYPE_BYTES)}
    names -= {"exec_id", "snapshot", "previous_snapshot", "reason"}
    log = Mock()
    lists = Mock(return_value=(b"", 0))
    monkeypatch.setattr(appender, "append_paths", lists)
    writer = appender.StepAppender("sb-1", sandbox_pb2.SandboxSpec(history_output_bytes=10))
    writer.redactor = Redactor(is_complete=False) if case == "value unknown" else knowing(VALUE)
    log.append_step.side_effect = [OSError(VALUE), *[None] * 5] if case == "full disk" else None
    for limit in (10, 200, 256, 300, 16_384):  # the value lies across each limit
        text = " ".join(words := ARRIVALS[arrival]("x" * (limit - 10) + VALUE))
        monkeypatch.setattr(texts, "read_output", Mock(return_value=(text.encode(), True)))
        writer.programs = Programs([["a", *words]])
        own = names - {"output", "programs", "changed_paths", "gap"}
        given = {name: words if fields[name].is_repeated else text for name in own}
        step = history_pb2.Step(kind=history_pb2.STEP_KIND_FILE_CALL, output_bytes=1, **given)
        writer.append(
            log,
            "stream",
            [appender.PendingStep(step, "", Mock())],
            Changes(),
            text if case in ("gap", "quota") else None,
            ChangedPaths([text.encode()], True),
            is_over_quota=case == "quota",
        )
    calls = log.append_step.call_args_list
    records = [msgspec.msgpack.decode(it.args[2], type=StepRecord) for it in calls]
    steps = [history_pb2.Step.FromString(it.message) for it in records]
    assert "Z" not in str([steps, [it.args[1] for it in lists.call_args_list]])
    if case == "stored":
        assert {name for name in names if "***" not in str(getattr(steps[0], name))} == {"gap"}


@pytest.mark.parametrize("length", range(1, len(VALUE)))
def test_an_error_that_has_shortened_a_value_keeps_no_part_of_it(length: int) -> None:
    assert "Z" not in knowing(VALUE).text(f"no file {shorten(VALUE, length)} here")


def test_each_of_many_shortened_values_is_removed() -> None:
    assert "Z" not in knowing(VALUE).text(shorten(VALUE, 5) * 100)


@pytest.mark.parametrize("error", [None, OSError("CPU time"), WorkerLostError("killed")])
def test_texts_that_cannot_be_searched_are_left_out(
    error: Exception | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    redactor = Redactor()
    if error is None:
        redactor.learn([f"{it:32000}" for it in range(140)])
    else:
        monkeypatch.setattr(JobRunner, "call", Mock(side_effect=error))
    redactor.learn([VALUE])
    step = history_pb2.Step(argv=[VALUE], message=VALUE, gap=VALUE, exec_id="kept")
    raw = RawTexts(VALUE.encode(), True, [VALUE.encode()], Programs([[VALUE]]))
    assert redactor.finish(step, raw, 100) == ("", False)
    assert "Z" not in str(
        [step, redactor.text(VALUE), redactor.data(raw.output), redactor.programs(raw.programs)]
    )
    assert step.gap
    assert step.exec_id == "kept"
    assert "left out" in step.message


COSTLY = {
    "many lines": ("\n".join(f"Z{it:07}" for it in range(100_000)), "abcdefgh'… (1" * 32),
    "long text": ("\n".join(f"Z{it:07}" for it in range(3000)), "0" * 100_000),
    "many matches": ("\n".join("Z" * it for it in range(8, 200)), "Z" * 100_000),
    "many marks": ("Z" * 20, "'… (1" * 50_000),
    "near misses": ("\1" * 30_000 + "Z", "\\u0001" * 29_000 + ".…"),
    "escapes": ("Z" * 20, "\x1b[" * 250_000),
}


@pytest.mark.parametrize("case", COSTLY)
async def test_costly_texts_take_little_time_of_the_agent(case: str) -> None:
    value, text = COSTLY[case]
    text = f"{value.split()[0]} {text}"
    with cheap():
        redactor = knowing(value)
        assert await redactor.name(["ls", "-l"]) == "ls -l"
    with cheap():
        (program,) = Redactor().programs(Programs([[text]], [value]))
    step = history_pb2.Step(message=text)
    with cheap():
        redactor.finish(step, RawTexts(text.encode()), len(text.encode()))
    for each in (program, step.message, step.output.decode()):
        assert each.startswith("*** ")
