"""`make test-all` and `.ci/run` in a small repository, whose kinds note that they have run."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.kinds import KINDS, ROOT, Kind, Short
from tests.rigs.programs import environment, run_program
from tests.rigs.waiting import wait_for

MAKEFILE = """
one two three:
	@echo $@ >>build/ran; test ! -e build/$@.sh || exec sh build/$@.sh
"""
PROGRAM = """
import pathlib, sys
from tests.everything import main
from tests.kinds import Kind
kinds = [Kind("one", 5), Kind("two", float(sys.argv[1])), Kind("three", 5)]
kinds.append(Kind("four", 5, programs=("no-such-program",)))
sys.exit(main(sys.argv[2:], kinds, pathlib.Path.cwd()))
"""
#: `one` always runs, and `two` is in the rotation. The deadline comes when build/late exists.
#: The first argument is the seconds that seem to have passed since the last output.
CI_PROGRAM = """
import os, pathlib, sys, time, types
from tests import everything, schedule
from tests.kinds import Kind, Short
schedule.ALWAYS = [schedule.Step("one", 1, 5)]
everything.time = types.SimpleNamespace(
    monotonic=lambda: time.monotonic() + 3600 * os.path.exists("build/late"),
    time=lambda: time.time() + float(sys.argv[1]),
    sleep=time.sleep,
)
kinds = [Kind("two", 5, short=Short(20, lambda seed: (f"SEED={seed}",)))]
kinds.append(Kind("three", 5, short="it is too long"))
kinds.append(Kind("four", 5, programs=("no-such-program",), short=Short(1)))
sys.exit(everything.main(["--ci", *sys.argv[2:]], kinds, pathlib.Path.cwd()))
"""
#: Leaves a daemon in a session of its own, and a temporary file.
LITTER = "mktemp >build/file; setsid sleep 200 & echo $! >build/pid"
LATE = "sleep 200 & touch build/late; wait"
#: Its child ignores SIGINT, as background jobs of a shell do.
HANG = "sleep 200 & echo $! >build/pid.new; mv build/pid.new build/pid; wait"
ALL = ["one", "two", "three"]


class Repository:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.build = root / "build"
        self.build.mkdir()
        (root / "Makefile").write_text(MAKEFILE)
        (root / ".gitignore").write_text("build\n")
        self.git("init")
        self.git("add", ".")
        self.git("commit", "-m", "first")

    def git(self, *arguments: str) -> None:
        settings = ("-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=0")
        run_program("git", *settings, *arguments, cwd=self.root)

    def start(self, *arguments: str, minutes: float = 5) -> subprocess.Popen[str]:
        (self.build / "ran").write_text("")
        return subprocess.Popen(
            [sys.executable, "-c", PROGRAM, str(minutes), *arguments],
            cwd=self.root,
            env=environment(),
            stdout=subprocess.PIPE,
            text=True,
        )

    def run(self, *arguments: str, minutes: float = 5) -> tuple[int, list[str], list[str]]:
        """Return the exit status, the kinds that have run, and the results in the table."""
        process = self.start(*arguments, minutes=minutes)
        table = [line[17:30].strip() for line in process.communicate()[0].splitlines()[-4:]]
        return process.returncode, (self.build / "ran").read_text().split(), table

    def run_ci(self, *arguments: str, status: int = 0, silence_s: float = 0) -> str:
        """Return the output, with one space between the columns."""
        command = (sys.executable, "-c", CI_PROGRAM, str(silence_s), *arguments)
        done = run_program(*command, status=status, cwd=self.root, env=environment())
        return re.sub(" +", " ", done.stdout)


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    return Repository(tmp_path)


def has_ended(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_run_continues_where_the_last_one_was_interrupted(
    repository: Repository, number: int
) -> None:
    (repository.build / "one.sh").write_text("exit 1")
    (repository.build / "two.sh").write_text(HANG)
    with repository.start() as first:
        try:
            wait_for("the second kind", (repository.build / "pid").exists)
            assert repository.run("--status")[2] == ["FAILED", "running", "not run", "skipped"]
            assert repository.run() == (1, [], [])  # not two runs at a time
        finally:
            first.send_signal(number)
            output = first.communicate()[0]
    assert first.returncode == 1
    assert "two              interrupted" in output
    pid = int((repository.build / "pid").read_text())
    wait_for("the end of the kind's processes", lambda: has_ended(pid))

    (repository.build / "two.sh").unlink()
    assert repository.run()[:2] == (1, ["two", "three", "one"])
    (repository.build / "one.sh").unlink()
    assert repository.run() == (0, ["one"], ["passed", "passed", "passed", "skipped"])
    assert repository.run("two")[:2] == (0, ["two"])


def test_a_kind_that_hangs_does_not_stop_the_others(repository: Repository) -> None:
    (repository.build / "two.sh").write_text(HANG)
    assert repository.run(minutes=0.005)[::2] == (1, ["passed", "TIMED OUT", "passed", "skipped"])


def test_a_result_counts_only_for_the_code_that_was_tested(repository: Repository) -> None:
    assert repository.run()[1] == ALL
    assert repository.run()[1] == []
    repository.git("commit", "--allow-empty", "-m", "second")
    assert repository.run()[1] == ALL
    (repository.root / "new").write_text("a")
    assert repository.run()[1] == ALL
    (repository.root / "Makefile").write_text(f"{MAKEFILE}\n")
    (repository.build / "three.sh").write_text("echo b >new")
    assert repository.run() == (1, ALL, ["passed", "passed", "outdated", "skipped"])


def test_ci_ends_with_its_steps_what_it_left_out_and_how_to_repeat_it(
    repository: Repository,
) -> None:
    (repository.build / "one.sh").write_text("echo 3 passed, 1 skipped in 0.12s")
    output = repository.run_ci("--seed=7", "--date=2027-01-03")
    assert "\n3 passed, 1 skipped in 0.12s\n" in output
    assert (repository.build / "ran").read_text().split() == ["one", "two"]
    assert "make two SEED=7\n" in output
    assert "\none passed " in output
    assert "\ntwo passed " in output
    assert "\nleft out four: needs no-such-program\n" in output
    assert "\nleft out three: no short form: it is too long\n" in output
    assert "To repeat: .ci/run --date 2027-01-03 --seed 7 --base " in output.splitlines()[-1]


def test_a_plan_runs_nothing(repository: Repository) -> None:
    assert "\ntwo planned " in repository.run_ci("--plan=1.5")
    assert not (repository.build / "ran").exists()


@pytest.mark.parametrize("target", ["one", "two"])
def test_ci_fails_with_the_output_of_a_step_that_fails(repository: Repository, target: str) -> None:
    (repository.build / f"{target}.sh").write_text("echo the reason; exit 1")
    output = repository.run_ci(status=1)
    assert "\nthe reason\n" in output
    assert f"\n{target} FAILED " in output


def test_a_step_that_the_deadline_stops_is_left_out_and_leaves_nothing(
    repository: Repository,
) -> None:
    script = f"trap 'echo FAILED by the signal' INT; {LITTER}; echo ...s.; {LATE}"
    (repository.build / "two.sh").write_text(script)
    assert "\nleft out two: stopped at the deadline" in repository.run_ci()
    assert has_ended(int((repository.build / "pid").read_text()))
    assert not Path((repository.build / "file").read_text().strip()).exists()


@pytest.mark.parametrize(
    ("script", "silence_s", "result"),
    [(f"printf ..F.; {LATE}", 0, "FAILED"), (LATE, 300, "TIMED OUT")],
)
def test_the_deadline_hides_neither_a_failure_nor_a_hang(
    repository: Repository, script: str, silence_s: float, result: str
) -> None:
    (repository.build / "two.sh").write_text(script)
    assert f"\ntwo {result} " in repository.run_ci(status=1, silence_s=silence_s)


def test_the_table_names_a_failed_test_although_pytest_printed_no_summary(
    repository: Repository, tmp_path: Path
) -> None:
    (tests := tmp_path / "test_cut.py").write_text(
        "import os\ndef test_bad(): raise OSError('the cause')\ndef test_cut(): os._exit(1)\n"
    )
    pytest_run = f"cd {ROOT}; {sys.executable} -m pytest -q -p tests.conftest --rootdir {tmp_path}"
    (repository.build / "two.sh").write_text(f"{pytest_run} {tests}")
    table = repository.run_ci(status=1).partition("\ntwo FAILED ")[2]
    assert "failed: test_cut.py::test_bad: OSError: the cause" in table.splitlines()[0]


@pytest.mark.parametrize(
    "kind", [each for each in KINDS if isinstance(each.short, Short)], ids=lambda it: it.target
)
def test_the_makefile_uses_each_variable_of_a_short_form(kind: Kind) -> None:
    def commands(*variables: str) -> str:
        clean = {"PATH": os.environ["PATH"]}  # an outer make passes its variables on
        return run_program("make", "-n", kind.target, *variables, cwd=ROOT, env=clean).stdout

    assert isinstance(kind.short, Short)
    sample = kind.short.sample(7)
    assert sample == kind.short.sample(7)
    for variable in sample:
        assert commands(variable) != commands(), variable
    run_program("sh", "-n", text=commands(*sample))
