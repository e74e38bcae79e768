"""`prismctl history`, and the options that record one."""

import json

import pytest
from prism.history.v1 import history_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import files_pb2

from prism_contract.errors import SandboxRestoredError
from tests.cli.runners import Run, StartTerminal
from tests.cli.steps import command
from tests.rigs.fakes.prism import FakePrism

#: Clears the screen, sets the title of the window, and turns the direction of the text.
HOSTILE = "\x1b[2J\x1b]0;title\x07\x9b\u202e\r"


def test_the_list_shows_gaps_overlaps_lost_steps_and_recoveries(
    inline: Run, fake: FakePrism
) -> None:
    fake.steps = [
        command(0, "make", changed_paths=["/src/a.o"], changed_count=3, exit={"exit_code": 2}),
        command(1, "make test", overlaps=True, gap="the quota is full"),
        pb.Step(number=4, kind=pb.STEP_KIND_START, message="went back to step 0"),
    ]
    done = inline("history", "web")
    assert [" ".join(line.split()) for line in done.stdout.decode().splitlines()[1:]] == [
        "0 - 0s 2 - a.o +2 make",
        "1* - 0s 0 - GAP make test",
        "2 - - - - GAP [steps 2 to 3 are lost]",
        "4 - - - - - [went back to step 0]",
    ]
    assert b"the quota is full" in done.stderr
    assert b"lost" not in inline("history", "--search", "test", "web").stdout
    assert b"has no step 3: it is lost" in inline("history", "web", "3", status=1).stderr
    assert b"has no step 5: the last is 4" in inline("history", "web", "5", status=1).stderr
    assert inline("history", "web", "1", "-o", "name").stdout == b"sb-web-step-1\n"
    lines = [*map(json.loads, inline("history", "export", "web", status=1).stdout.splitlines())]
    assert [(it["sandbox_id"], it["step"]) for it in lines] == [("sb-web", n) for n in (0, 1, 4)]


def test_the_numbers_that_a_recovery_skips_are_not_lost_steps(inline: Run, fake: FakePrism) -> None:
    recovery = pb.Step(number=1001, kind=pb.STEP_KIND_START, reason=SandboxRestoredError.reason)
    fake.steps = [command(0, "make"), recovery]
    done = inline("history", "web")
    assert [line.split()[0] for line in done.stdout.splitlines()[1:]] == [b"0", b"1001"]
    assert b"a recovery skips numbers" in done.stderr
    assert b"a recovery has skipped this number" in inline("history", "web", "1", status=1).stderr
    recovery.number += 1
    assert b"are lost" in inline("history", "web").stdout


@pytest.mark.parametrize("line", ["web", "web 0", "export web", "web -o json", "web -o yaml"])
def test_no_text_of_a_step_controls_the_terminal(inline: Run, fake: FakePrism, line: str) -> None:
    texts = {"message": HOSTILE, "gap": HOSTILE, "changed_paths": [HOSTILE], "changed_count": 1}
    output = f"{HOSTILE}\nDiff:\n".encode()
    fake.steps = [command(0, HOSTILE, output=output, previous_snapshot="a", **texts)]
    fake.answers["ReadChanges"] = [files_pb2.ReadChangesResponse(data=output)]
    done = inline("history", *line.split())
    text = (done.stdout + done.stderr).decode()
    assert "title" in text
    # JSON and YAML are for programs, and need not escape the direction.
    assert set(text).isdisjoint("\x1b\x07\x9b\r" + ("\u202e" if line in ("web", "web 0") else ""))
    assert text.count("\nDiff:\n") == (line == "web 0")


def test_a_patch_is_escaped_only_on_a_terminal(
    cli: Run, fake: FakePrism, start_terminal: StartTerminal
) -> None:
    data = f"+\tü{HOSTILE}".encode() + b"\x9bend\n"
    fake.answers["ReadChanges"] = [files_pb2.ReadChangesResponse(data=bytes([it])) for it in data]
    assert cli("sandbox", "diff", "web", "--patch").stdout == data
    session = start_terminal("sandbox", "diff", "web", "--patch")
    session.wait_for_output(b"end\r\n")
    assert session.output.decode() == f"+\tü{ascii(HOSTILE)[1:-1]}\\x9bend\r\n"


def test_of_a_large_diff_only_the_beginning_is_shown(inline: Run, fake: FakePrism) -> None:
    fake.steps = [command(0, "make", snapshot="b", previous_snapshot="a", changed_count=1)]
    fake.answers["ReadChanges"] = [files_pb2.ReadChangesResponse(data=b"+a line\n" * 20_000)] * 9
    done = inline("history", "web", "0")
    assert 0 < len(done.stdout) < 400_000
    assert b"prismctl snapshot diff b --since a --patch" in done.stderr


@pytest.mark.parametrize(
    ("flags", "variable", "seconds"),
    [("", "", None), ("", "1h", 3600), ("--history 1m", "1h", 60), ("--history 0", "1h", 0)],
)
def test_the_flag_counts_more_than_the_variable(
    inline: Run, fake: FakePrism, flags: str, variable: str, seconds: int | None
) -> None:
    inline("create", *flags.split(), env={"PRISM_HISTORY": variable})
    spec = fake.requests("CreateSandbox")[0].spec
    assert (spec.history.seconds if spec.HasField("history") else None) == seconds


def test_step_0_is_not_the_same_as_no_recovery(inline: Run, fake: FakePrism) -> None:
    fake.put("web", spec={"on_node_loss": sandbox_pb2.ON_NODE_LOSS_RESTORE})
    assert (
        json.loads(inline("sandbox", "info", "web", "-o", "json").stdout)["restored_step"] is None
    )
    fake.put("web", restored_step=0)
    assert b"gone back to step 0" in inline("sandbox", "info", "web").stdout


def test_a_command_is_not_repeated_after_a_loss(cli: Run, fake: FakePrism) -> None:
    fake.put("web")
    fake.fail(
        "Exec", SandboxRestoredError("sandbox web was restarted", metadata={"sandbox": "web"})
    )
    done = cli("exec", "web", "echo", "a", status=125)
    assert len(fake.requests("Exec")) == 1
    assert done.stderr.startswith(b"prismctl: sandbox web was restarted")
    assert done.stderr.endswith(b"prismctl history web\n")


def test_the_programs_that_a_recovery_has_ended_are_not_running(
    inline: Run, fake: FakePrism
) -> None:
    fake.steps = [
        command(0, "true", programs=["server"]),
        pb.Step(number=1, kind=pb.STEP_KIND_START, programs=["server"]),
    ]
    assert b"Also running" in inline("history", "web", "0").stdout
    assert b"Ended programs" in inline("history", "web", "1").stdout


def test_a_warning_of_an_earlier_page_fails_the_list_after_its_steps(
    inline: Run, fake: FakePrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_steps(request: pb.ListStepsRequest) -> pb.ListStepsResponse:
        if request.page_token == "7":
            return pb.ListStepsResponse(steps=[command(7, "make")])
        number = 6 if request.page_token else 5
        return pb.ListStepsResponse(
            steps=[command(number, "make")], next_page_token=str(number + 1), warning="no answer"
        )

    fake.steps = [command(7, "make")]
    monkeypatch.setattr(fake, "ListSteps", list_steps)
    done = inline("history", "web", "--search", "make", status=1)
    assert done.stdout.count(b"make") == 3
    assert done.stderr.count(b"no answer") == 1
    unread = inline("history", "web", "2", status=1).stderr
    assert b"no answer" in unread
    assert b"it is lost" not in unread


def test_an_export_takes_names_with_a_region(inline: Run, fake: FakePrism) -> None:
    fake.steps = [command(0, "make")]
    assert json.loads(inline("history", "export", "west/web").stdout)["sandbox_id"] == "sb-web"
    assert b"same region" in inline("history", "export", "west/a", "east/b", status=2).stderr


def test_a_name_without_a_region_is_in_the_region_of_the_option(inline: Run) -> None:
    done = inline("history", "export", "--region", "west", "west/web", "web", status=None)
    assert b"same region" not in done.stderr


def test_a_command_after_a_global_option_is_not_the_name_of_a_sandbox(
    inline: Run, fake: FakePrism
) -> None:
    inline("history", "-o", "json", "--verbose", "ls")
    assert fake.requests("ListHistories")


def test_a_step_shows_the_empty_lines_of_its_script(inline: Run, fake: FakePrism) -> None:
    fake.steps = [pb.Step(kind=pb.STEP_KIND_COMMAND, argv=["sh", "-c", "\na\n\nb\rc\n"])]
    lines = [it.strip() for it in inline("history", "web", "0").stdout.decode().splitlines()]
    assert lines[1:5] == ["Command:", "a", "", "b\\rc"]
