"""Runs runsc's commands for a sandbox that may be hostile. All functions block.

runsc reads the answers of the sandbox's kernel. So it runs as the sandbox's root user and in the
sandbox's cgroup, with its own copy of runsc's state.
"""

import errno
import fcntl
import json
import os
import select
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

CONTAINER: Final = "sandbox"
#: The user of the sandbox cannot reach the directory by its path.
_HERE: Final = "/proc/self/cwd"
_OUTPUT_BYTES_MAX: Final = 8192
_POLL_INTERVAL_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class RunscCommands:
    """The commands of one save.

    Attributes:
        program: The path of runsc.
        directory: Has the copy of the state, and gets the files of a checkpoint.
        uid: The host uid of the sandbox's root user.
        cgroup_files: The `Cgroups.procs_files` of the sandbox.
    """

    program: str
    directory: Path
    uid: int
    cgroup_files: Sequence[str]

    def prepare(self, state_directory: Path) -> None:
        """Create the directory from the state that `runsc run` has written."""
        self.directory.mkdir(mode=0o700)
        (source,) = state_directory.glob("*.state")
        (control,) = state_directory.glob("*.sock")
        state = json.loads(source.read_bytes())
        state["saver"]["rootDir"] = _HERE
        state["sandbox"]["controlSocketPath"] = f"{_HERE}/{control.name}"
        (self.directory / source.name).write_text(json.dumps(state), encoding="utf-8")
        os.link(control, self.directory / control.name)
        for path in (self.directory / source.name, self.directory / control.name, self.directory):
            os.chown(path, self.uid, self.uid)

    @property
    def _log(self) -> Path:
        return self.directory.with_suffix(".log")

    def may_have_paused(self) -> bool:
        """Return whether a command was started."""
        return self._log.exists()

    def pause(self, on_part: Callable[[], None]) -> str | None:
        """Stop all programs inside the sandbox's kernel. Returns like `checkpoint`."""
        return self._run(["pause"], on_part)

    def checkpoint(self, on_part: Callable[[], None]) -> str | None:
        """Write the checkpoint of a paused sandbox. Return runsc's output if that fails.

        `on_part` is called repeatedly. If it raises, the command goes on, and the next one waits
        for it.
        """
        # Without --leave-running, even a checkpoint that fails ends the sandbox.
        options = ["--leave-running", "--compression=none", f"--image-path={_HERE}"]
        return self._run(["checkpoint", *options], on_part)

    def resume(self, on_part: Callable[[], None]) -> str | None:
        """Undo `pause`, if it has happened. Returns like `checkpoint`."""
        output = self._run(["resume"], on_part)
        # runsc says this only if its state is not "paused".
        return None if output is None or "cannot resume container" in output else output

    def _run(self, arguments: list[str], on_part: Callable[[], None]) -> str | None:
        with self._log.open("a+b", buffering=0) as log:
            # A command inherits the lock, so it also works for those of a killed agent.
            while not _try_lock(log.fileno()):
                on_part()
                time.sleep(_POLL_INTERVAL_S)
            log.truncate(0)
            # With `user`, Popen would call fork(), which can hang in a process with gRPC's threads.
            as_user = "setpriv", f"--reuid={self.uid}", f"--regid={self.uid}", "--clear-groups"
            process = subprocess.Popen(  # noqa: S603
                [*as_user, self.program, f"--root={_HERE}", *arguments, CONTAINER],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env={},
                start_new_session=True,
            )
            self._wait(process, on_part)
            output = os.pread(log.fileno(), _OUTPUT_BYTES_MAX, 0).decode("utf-8", "replace")
        return (output or "runsc has ended early") if process.returncode else None

    def _wait(self, process: "subprocess.Popen[bytes]", on_part: Callable[[], None]) -> None:
        for path in self.cgroup_files:
            try:
                Path(path).with_name("cgroup.procs").write_text(str(process.pid), "ascii")
            except ProcessLookupError:
                break
        with open(os.pidfd_open(process.pid), "rb", buffering=0) as ended:
            poll = select.poll()
            poll.register(ended, select.POLLIN)
            while not poll.poll(_POLL_INTERVAL_S * 1000):
                on_part()
        process.wait()


def _try_lock(file: int) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno != errno.EWOULDBLOCK:
            raise
        return False
    return True
