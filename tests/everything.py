"""Runs the kinds of tests in `kinds.py`, and prints one table: `make test-all` and `.ci/run`.

`make test-all` runs each kind in full. A kind that needs something which is missing is named as
skipped, and so is each part for which it prints "skipped: …". One that fails does not stop the
others. Together they take hours. So the results are kept in build/test-all for each commit, and the
next run leaves out the kinds that have passed.

`.ci/run` runs what `schedule.py` chooses for its time. docs/testing.md describes that.
"""

import argparse
import contextlib
import ctypes
import datetime
import fcntl
import hashlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Final

from tests import affected, schedule
from tests.kinds import KINDS, ROOT, Kind, Short
from tests.schedule import CUT, FAILED, PASSED, TIMED_OUT, Item, Outcome, Run, Step

SKIPPED: Final = "skipped"
#: How long a kind that was interrupted may clean up.
_CLEANUP_S: Final = 60
#: How long killed processes may take to end. One in a frozen cgroup never does.
_KILL_S: Final = 10
_POLL_S: Final = 0.05
#: From <linux/prctl.h>.
_PR_SET_CHILD_SUBREAPER: Final = 36
#: How many of the last lines of a step's output CI prints after a failure.
_SHOWN_LINES: Final = 400
#: How many of the failed tests of a step the table names.
_NAMED_FAILURES: Final = 5
#: Matches the closing line of pytest.
_COUNTS: Final = re.compile(r"^(?:=+ )?((?:\d+ failed, )?\d+ passed\b.* in [\d.]+s)", re.M)


def version_of(root: Path) -> str:
    """Return the commit of a checkout, with a hash of its uncommitted changes if there are any."""

    def git(*arguments: str | bytes) -> bytes:
        return subprocess.check_output(["git", *arguments], cwd=root)

    paths = ("--", ".", ":!tests/fuzz/corpus")  # `make fuzz` adds inputs there
    changes = git("diff", "--binary", "HEAD", *paths)
    for name in git("ls-files", "-z", "--others", "--exclude-standard", *paths).split(b"\0")[:-1]:
        file = root / os.fsdecode(name)
        changes += name + (file.read_bytes() if file.is_file() else b"")
    commit = git("rev-parse", "--short=8", "HEAD").decode().strip()
    return f"{commit}-changed-{hashlib.sha256(changes).hexdigest()[:8]}" if changes else commit


def _release_id() -> str:
    """Return a hash of the paths and times of the files in RELEASE."""
    directory = os.environ.get("RELEASE")
    files = sorted(Path(directory).resolve().glob("*")) if directory else ()
    listing = "".join(f"{each} {each.lstat().st_mtime_ns}\n" for each in files)
    return hashlib.sha256(listing.encode()).hexdigest()[:8]


class Results:
    """The results and logs of all kinds for the present version of a checkout."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.version = version_of(root)
        self.directory = root / "build" / "test-all" / self.version
        self.directory.mkdir(parents=True, exist_ok=True)

    def file(self, kind: Kind, suffix: str) -> Path:
        """Return the path of a kind's log or result.

        Each tested release has its own. So has a run without root, which skips many tests.
        """
        release = _release_id() if kind.needs_release else ""
        user = "rootless" if os.geteuid() else ""
        return self.directory / ".".join(filter(None, (kind.target, release, user, suffix)))

    def get(self, kind: Kind) -> tuple[str, str]:
        """Return the result of a kind, and a remark."""
        with contextlib.suppress(FileNotFoundError, ValueError):
            result, remark = json.loads(self.file(kind, "json").read_text())
            return result, remark
        if reason := kind.missing():
            return SKIPPED, reason
        with contextlib.suppress(FileNotFoundError), self.file(kind, "log").open() as log:
            return "interrupted" if _try_lock(log, fcntl.LOCK_SH) else "running", ""
        return "not run", ""

    def run(self, kind: Kind) -> None:
        """Run a kind, and record its result."""
        log = self.file(kind, "log")
        print(f"make {kind.target} … (output in {log.relative_to(self.root)})", flush=True)
        self.file(kind, "json").unlink(missing_ok=True)
        log.touch()
        with log.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # tells `get` that the kind runs
            outcome = make(Step(kind.target, 0, kind.minutes_max, kind.variables), self.root, log)
        result = outcome.result
        remarks = [f"{outcome.minutes:.1f} min", *outcome.remarks]
        if result == PASSED and version_of(self.root) != self.version:
            result = "outdated"
            remarks = ["it has passed, but files were changed meanwhile"]
        self.file(kind, "json").write_text(json.dumps((result, "; ".join(remarks))))

    def print(self, kinds: Sequence[Kind]) -> None:
        """Print the table in one piece, so that `head` can read it."""
        text = f"\nResults for {self.version}; logs in {self.directory.relative_to(self.root)}\n"
        for kind in kinds:
            result, remark = self.get(kind)
            text += f"{kind.target:<17}{result:<13}{remark}".rstrip() + "\n"
        sys.stdout.write(text)


def _try_lock(file: IO[str], mode: int) -> bool:
    try:
        fcntl.flock(file, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _wait(process: subprocess.Popen[bytes], seconds: float) -> bool:
    """Return whether a process ends within a time. Meanwhile, reap the adopted processes."""
    end_s = time.monotonic() + seconds
    while process.poll() is None:
        ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if ended and ended.si_pid != process.pid:
            os.waitpid(ended.si_pid, 0)
        elif time.monotonic() >= end_s:
            return False
        else:
            time.sleep(_POLL_S)
    return True


def _children() -> list[int]:
    found = []
    for file in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(file.read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                found.append(int(file.parent.name))
    return found


@contextlib.contextmanager
def _adopting() -> Iterator[None]:
    """Kill all processes that the block leaves, also daemons that have a session of their own."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        end_s = time.monotonic() + _KILL_S
        while (children := _children()) and time.monotonic() < end_s:
            for pid in children:
                with contextlib.suppress(PermissionError):  # it was started with sudo
                    os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, os.WNOHANG)
            time.sleep(_POLL_S)


@contextlib.contextmanager
def _environment(step: Step) -> Iterator[dict[str, str]]:
    """Yield the variables of a step. A short form has temporary files that do not outlive it."""
    if not step.is_short:
        yield dict(os.environ)
        return
    directory = tempfile.mkdtemp(prefix="")  # paths of sockets must be short
    Path(directory).chmod(0o1777)
    try:
        # A short form may skip tests whose programs are missing. Its output must not wait in a
        # buffer, because silence counts as a hang.
        yield {**os.environ, "TMPDIR": directory, "PRISM_TEST_SKIPS": "", "PYTHONUNBUFFERED": "1"}
    finally:
        subprocess.run(["rm", "-rf", "--one-file-system", directory], check=False)


def make(step: Step, root: Path, log: Path, minutes_left: float | None = None) -> Outcome:
    """Run a step until it ends, hangs or has no time left. No process of it remains."""
    began_s = time.monotonic()
    limit = step.minutes_max if minutes_left is None else min(step.minutes_max, minutes_left)
    with log.open("wb") as output, _environment(step) as variables, _adopting():
        process = subprocess.Popen(
            ("make", "--no-print-directory", step.target, *step.variables),
            cwd=root,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=0,
        )
        try:
            has_ended = _wait(process, limit * 60)
            # Read it now, because an interruption causes errors of its own.
            text = log.read_text(errors="replace")
            silent_s = time.time() - log.stat().st_mtime
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGINT)  # then tests stop their clusters
                with contextlib.suppress(KeyboardInterrupt):  # the second one ends the cleanup
                    _wait(process, _CLEANUP_S)
    if has_ended:
        result = FAILED if process.returncode else PASSED
    elif limit == step.minutes_max or silent_s >= schedule.SILENCE * 60:
        result = TIMED_OUT
    else:
        result = FAILED if re.search(step.failure, text, re.MULTILINE) else CUT
    remarks = re.findall(r"^(?:(?:\d+ )?skipped|passed only with more slack): .*", text, re.M)
    if result != PASSED:
        remarks += re.findall(r"^failed: \S+\.py\b.*", text, re.M)[:_NAMED_FAILURES]
    counts = _COUNTS.findall(text)[-1:]
    return Outcome(result, (time.monotonic() - began_s) / 60, (*counts, *remarks))


def _run_all(results: Results, kinds: Sequence[Kind]) -> None:
    with (results.directory.parent / "lock").open("w") as lock:
        if not _try_lock(lock, fcntl.LOCK_EX):
            sys.exit("make test-all runs already in this checkout; see make test-status")
        # Those that have failed come last, so they cannot keep the others from ever running.
        for kind in sorted(kinds, key=lambda each: results.get(each)[0] in (FAILED, TIMED_OUT)):
            if not kind.missing():
                results.run(kind)


class _Machine:
    """Runs the steps of CI, and prints the output of those that do not pass, or are cancelled."""

    def __init__(self, root: Path, spent_s: float) -> None:
        self._root = root
        self._began_s = time.monotonic() - spent_s
        self._count = 0

    def clock(self) -> float:
        return (time.monotonic() - self._began_s) / 60

    def execute(self, step: Step, minutes_left: float | None) -> Outcome:
        self._count += 1
        log = self._root / "build" / "ci" / f"{self._count}-{step.target}.log"
        log.parent.mkdir(parents=True, exist_ok=True)
        print(f"[{self.clock():4.1f} min] {step.command}", flush=True)
        print(f"  output in {log.relative_to(self._root)}", flush=True)
        outcome = None
        try:
            outcome = make(step, self._root, log, minutes_left)
        finally:
            if outcome and outcome.result == PASSED:
                lines = list(filter(_COUNTS.match, outcome.remarks))
            else:
                lines = log.read_text(errors="replace").splitlines()[-_SHOWN_LINES:]
            sys.stdout.writelines(f"{each}\n" for each in lines)
        print(f"  {outcome.result}", flush=True)
        return outcome


class _Rehearsal:
    """Runs nothing: each step takes its usual time on a machine of some slowness."""

    def __init__(self, slowness: float) -> None:
        self._slowness = slowness
        self._minutes = schedule.INSTALLATION * slowness

    def clock(self) -> float:
        return self._minutes

    def execute(self, step: Step, _minutes_left: float | None) -> Outcome:
        print(f"[{self._minutes:4.1f} min] {step.command}")
        self._minutes += step.minutes * self._slowness
        return Outcome("planned", step.minutes * self._slowness)


def _print_run(run: Run, minutes: float) -> None:
    """Print the files that were left out, and then the table, which must be in the last lines."""
    for reason, names in run.left_out.items():
        if text := " ".join(each for each in names if "/" in each):
            print(f"\nFiles that were left out ({reason}):")
            print(textwrap.indent(textwrap.fill(text, 98, break_on_hyphens=False), "  "))
    print(f"\n{'step':<17}{'result':<11}{'minutes':>7}{'usual':>7}  remarks")
    for step, outcome, items in run.done:
        counts = Counter(each.why for each in items)
        why = [f"{count} {name}" if not step.is_short else name for name, count in counts.items()]
        remarks = "; ".join(filter(None, (", ".join(why), *outcome.remarks)))
        times = f"{outcome.minutes:7.1f}{step.minutes:7.1f}"
        print(f"{step.target:<17}{outcome.result:<11}{times}  {remarks}".rstrip())
    for reason, names in run.left_out.items():
        files = sum("/" in each for each in names)
        what = [each for each in names if "/" not in each] + ([f"{files} files"] if files else [])
        print(f"{'left out':<17}{', '.join(what)}: {reason}")
    print(
        f"{minutes:.1f} of {schedule.BUDGET} minutes. "
        f"The plan took this machine to be {run.slowness:.2f} times as slow as the reference."
    )


def _run_ci(options: argparse.Namespace, kinds: Sequence[Kind], root: Path) -> int:
    base = affected.base_of_change(root, options.base)
    day = options.date.toordinal()
    repeat = f".ci/run --date {options.date} --seed {options.seed} --base {base}"
    position = f"Day {day % schedule.CYCLE_DAYS + 1} of {schedule.CYCLE_DAYS}. To repeat: {repeat}"
    print(position, flush=True)
    changed = affected.changed_files(base, root)
    machine = _Rehearsal(options.plan) if options.plan else _Machine(root, options.spent_s)
    run = Run(machine.clock, machine.execute)
    try:
        run.run_always(schedule.ALWAYS)
        if run.has_failed:
            run.leave_out("all slow tests and short forms", "an earlier step has failed")
        else:
            files = affected.slow_files(root)
            selected = affected.select(changed, files, kinds, root)
            run.fill(schedule.queue(files, kinds, selected, day, options.seed), options.seed)
        for kind in kinds:
            if isinstance(kind.short, str):
                run.leave_out(kind.target, f"no short form: {kind.short}")
    finally:
        _print_run(run, machine.clock())
        print(f"{len(changed)} changed paths. {position}")
    return int(run.has_failed)


def _run_short(kinds: Sequence[Kind], seed: int, root: Path) -> int:
    machine = _Machine(root, 0)
    run = Run(machine.clock, machine.execute)
    for kind in kinds:
        if not isinstance(kind.short, Short):
            run.leave_out(kind.target, f"no short form: {kind.short or 'CI always runs it'}")
        elif reason := kind.missing():
            run.leave_out(kind.target, reason)
        else:
            step = schedule.step_of([Item(kind.target, kind.short.minutes, kind)], seed)
            run.done.append((step, machine.execute(step, None), ()))
    _print_run(run, machine.clock())
    return int(run.has_failed)


def _parse(arguments: Sequence[str], kinds: Sequence[Kind]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("kinds", nargs="*", metavar="KIND", help="default: all that have not passed")
    add("--status", action="store_true", help="only print the table of make test-all")
    add("--list", action="store_true", help="only print the names of all kinds, as JSON")
    add("--short", action="store_true", help="run the short forms of the kinds")
    add("--ci", action="store_true", help="run what fits in the time of CI")
    add(
        "--plan",
        nargs="?",
        const=1.0,
        type=float,
        metavar="SLOWNESS",
        help="with --ci: only print the plan, for a machine that takes so many times as long",
    )
    today = datetime.datetime.now(datetime.UTC).date()
    add("--date", type=datetime.date.fromisoformat, default=today, help="decides what is due")
    add("--seed", type=int, help="chooses the samples; default: from the commit and the date")
    add("--base", default=os.environ.get("CI_BASE"), help="the commit before the change")
    add("--spent-s", type=float, default=0, help="the time that the installation has taken")
    options = parser.parse_args(arguments)
    names = [each.target for each in kinds]
    if unknown := set(options.kinds) - set(names):
        sys.exit(f"unknown: {', '.join(unknown)}; use {', '.join(names)}")
    return options


def main(arguments: Sequence[str], kinds: Sequence[Kind] = KINDS, root: Path = ROOT) -> int:
    """Run the command line.

    Returns:
        0 if each chosen kind has passed or cannot run here, and always with --status.
    """
    options = _parse(arguments, kinds)
    if options.list:
        print(json.dumps([each.target for each in kinds]))
        return 0
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    named = [each for each in kinds if each.target in options.kinds]
    if options.seed is None:
        options.seed = zlib.crc32(f"{version_of(root)} {options.date}".encode()) % 1_000_000 + 1
    if options.ci:
        return _run_ci(options, kinds, root)
    if options.short:
        return _run_short(named or kinds, options.seed, root)
    results = Results(root)
    if options.status:
        results.print(kinds)
        return 0
    chosen = named or [each for each in kinds if results.get(each)[0] != PASSED]
    try:
        _run_all(results, chosen)
    except KeyboardInterrupt:
        print("\nInterrupted. The next make test-all continues here.")
    results.print(kinds)
    return int(any(results.get(each)[0] not in (PASSED, SKIPPED) for each in chosen))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
