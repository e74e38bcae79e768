"""Runs all kinds of tests that this machine can run, and prints one table: `make test-all`.

A kind that needs something which is missing is named as skipped, and so is each part for which it
prints "skipped: …". One that fails does not stop the others.

Together they take hours. So the results are kept in build/test-all for each commit, and the next
run leaves out the kinds that have passed.
"""

import contextlib
import fcntl
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Final, NamedTuple

from prism_agent.runtime.vm.kernel import find_kernel
from tests.compose import compare

ROOT: Final = Path(__file__).parents[1]
PASSED = "passed"
SKIPPED = "skipped"
FAILED = "FAILED"
TIMED_OUT = "TIMED OUT"
#: How long a kind that was interrupted may clean up.
_CLEANUP_S: Final = 60


class Kind(NamedTuple):
    """A target of the Makefile with its variables, and what it needs."""

    target: str
    #: Only against a hang, so it is far above the usual time.
    minutes_max: float
    variables: tuple[str, ...] = ()
    needs_root: bool = False
    needs_release: bool = False
    programs: tuple[str, ...] = ()
    #: Returns what else is missing; empty if nothing is.
    check: Callable[[], str] = str

    def missing(self) -> str:
        """Return why this machine cannot run it; empty if it can."""
        if self.needs_root and os.geteuid() != 0:
            return "needs root"
        if self.needs_release and not os.environ.get("RELEASE"):
            return "needs RELEASE=DIRECTORY with the files of a release"
        missing = [each for each in self.programs if not shutil.which(each)]
        return f"needs {missing[0]}" if missing else self.check()


def _kernel_missing() -> str:
    return "" if find_kernel() else "needs a kernel: make vm-kernel"


_APT: Final = ("apt-get", "dpkg-deb")
KINDS: Final = (
    Kind("lint", 15),
    Kind("test", 20),
    Kind("test-full", 60),
    Kind("chaos", 60, needs_root=True),
    Kind("soak", 20, needs_root=True),
    Kind("regions", 20, needs_root=True),
    Kind("nemesis", 20, ("SECONDS=20",), needs_root=True),
    Kind("kills", 20, ("KILLS=50", "RUNTIME=both"), needs_root=True),
    Kind("providers", 90),
    Kind("harnesses", 60, needs_root=True, programs=("docker", "ssh")),
    Kind("compare-compose", 20, check=compare.program_missing),
    Kind("clouds", 45),
    Kind("downloads", 45, needs_root=True, programs=_APT),
    Kind("compare-api", 10, needs_root=True, programs=_APT),
    Kind("compare-builds", 60, needs_root=True, programs=_APT),
    Kind("suite", 60, needs_root=True, programs=(*_APT, "python3.12")),
    Kind("package-test", 30, needs_root=True, programs=("dpkg-deb",)),
    Kind("install-test", 60, needs_root=True, programs=("mmdebstrap",), needs_release=True),
    Kind("upgrade-test", 30, needs_root=True, programs=("dpkg-deb",), needs_release=True),
    Kind("arm64", 120, programs=("qemu-system-aarch64", "aarch64-linux-gnu-gcc", "mmdebstrap")),
    Kind("vm", 120, needs_root=True, programs=("qemu-system-x86_64",), check=_kernel_missing),
    Kind("site-test", 20),
    Kind("mutants", 120),
    Kind("fuzz", 45, ("SECONDS=30",)),
)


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
        began_s = time.monotonic()
        print(f"make {kind.target} … (output in {log.relative_to(self.root)})", flush=True)
        self.file(kind, "json").unlink(missing_ok=True)
        with log.open("wb") as output, log.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # tells `get` that the kind runs
            status = _make(kind, self.root, output)
        minutes = (time.monotonic() - began_s) / 60
        lines = log.read_text(errors="replace").splitlines()
        remarks = [f"{minutes:.1f} min", *(each for each in lines if each.startswith("skipped: "))]
        result = PASSED if not status else FAILED if minutes < kind.minutes_max else TIMED_OUT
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


def _make(kind: Kind, root: Path, output: IO[bytes]) -> int:
    """Run the target of a kind within its time limit, and return the exit status."""
    # After SIGINT, tests stop their clusters. `timeout` sends each signal to its process group.
    limit = ("timeout", "--signal=INT", f"--kill-after={_CLEANUP_S}", f"{kind.minutes_max}m")
    process = subprocess.Popen(
        (*limit, "make", "--no-print-directory", kind.target, *kind.variables),
        cwd=root,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        process_group=0,
    )
    try:
        return process.wait()
    finally:
        process.send_signal(signal.SIGINT)
        with contextlib.suppress(KeyboardInterrupt):  # the second one ends the cleanup
            process.wait()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def _run_all(results: Results, kinds: Sequence[Kind]) -> None:
    with (results.directory.parent / "lock").open("w") as lock:
        if not _try_lock(lock, fcntl.LOCK_EX):
            sys.exit("make test-all runs already in this checkout; see make test-status")
        # Those that have failed come last, so they cannot keep the others from ever running.
        for kind in sorted(kinds, key=lambda each: results.get(each)[0] in (FAILED, TIMED_OUT)):
            if not kind.missing():
                results.run(kind)


def main(arguments: Sequence[str], kinds: Sequence[Kind] = KINDS, root: Path = ROOT) -> int:
    """Run the named kinds, or all that have not passed; with --status, none.

    Returns:
        0 if each of these kinds has passed or cannot run here, and always with --status.
    """
    results = Results(root)
    only = set(arguments)
    if only == {"--status"}:
        results.print(kinds)
        return 0
    if unknown := only - {each.target for each in kinds}:
        sys.exit(f"unknown: {', '.join(unknown)}; use {', '.join(each.target for each in kinds)}")
    named = [each for each in kinds if each.target in only]
    chosen = named or [each for each in kinds if results.get(each)[0] != PASSED]
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    try:
        _run_all(results, chosen)
    except KeyboardInterrupt:
        print("\nInterrupted. The next make test-all continues here.")
    results.print(kinds)
    return int(any(results.get(each)[0] not in (PASSED, SKIPPED) for each in chosen))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
