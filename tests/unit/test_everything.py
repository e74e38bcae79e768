"""`make test-all` in a small repository, whose kinds note that they have run."""

import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.integration import harness

MAKEFILE = """
one two three:
	@echo $@ >>build/ran; test ! -e build/$@.sh || exec sh build/$@.sh
"""
PROGRAM = """
import pathlib, sys
from tests.everything import Kind, main
kinds = [Kind("one", 5), Kind("two", float(sys.argv[1])), Kind("three", 5)]
kinds.append(Kind("four", 5, programs=("no-such-program",)))
sys.exit(main(sys.argv[2:], kinds, pathlib.Path.cwd()))
"""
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
        subprocess.run(["git", *settings, *arguments], cwd=self.root, check=True)

    def start(self, *arguments: str, minutes: float = 5) -> subprocess.Popen[str]:
        (self.build / "ran").write_text("")
        return subprocess.Popen(
            [sys.executable, "-c", PROGRAM, str(minutes), *arguments],
            cwd=self.root,
            env=harness.environment(),
            stdout=subprocess.PIPE,
            text=True,
        )

    def run(self, *arguments: str, minutes: float = 5) -> tuple[int, list[str], list[str]]:
        """Return the exit status, the kinds that have run, and the results in the table."""
        process = self.start(*arguments, minutes=minutes)
        table = [line[17:30].strip() for line in process.communicate()[0].splitlines()[-4:]]
        return process.returncode, (self.build / "ran").read_text().split(), table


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
            harness.wait_for("the second kind", (repository.build / "pid").exists)
            assert repository.run("--status")[2] == ["FAILED", "running", "not run", "skipped"]
            assert repository.run() == (1, [], [])  # not two runs at a time
        finally:
            first.send_signal(number)
            output = first.communicate()[0]
    assert first.returncode == 1
    assert "two              interrupted" in output
    pid = int((repository.build / "pid").read_text())
    harness.wait_for("the end of the kind's processes", lambda: has_ended(pid))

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
