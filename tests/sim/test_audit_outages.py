"""The audit log is right after any order of full disks, rotations, restarts and floods of refusals.

The test uses the real log and real files. The clock and the free space are fake, and the thread of
the writer runs only when the test lets it.
"""

import contextlib
import errno
import json
import os
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from prism_daemon_base import audit, log_writer
from tests.rigs.seeds import more

_PLENTY_BYTES = 10**9
_REFUSALS_PER_S = 2


class _IdleError(Exception):
    """Ends the loop of the writer's thread when its queue is empty."""


class AuditOutages(RuleBasedStateMachine):
    """A daemon writes numbered lines."""

    def __init__(self) -> None:
        super().__init__()
        self.cleanup = contextlib.ExitStack()
        self.directory = Path(self.cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.path = self.directory / "audit"
        self.now_s = 0
        self.free_bytes = _PLENTY_BYTES
        self.calls = 0
        self.rotations = 0
        #: The numbers of the lines for which the disk had room.
        self.expected: list[int] = []
        self.logger = Mock()
        self.thread = Mock()
        clock = SimpleNamespace(monotonic=lambda: self.now_s, sleep=Mock(side_effect=_IdleError))
        for fake in (
            patch.multiple(audit, time=clock, _REFUSALS_PER_S=_REFUSALS_PER_S),
            patch.multiple(log_writer, time=clock, atexit=Mock(), logger=self.logger),
            patch.object(log_writer, "os", SimpleNamespace(**vars(os) | {"write": self.write})),
            patch.object(log_writer, "threading", Mock(Thread=self.thread, RLock=self.new_lock)),
            patch.object(audit, "StreamWriter", self.new_writer),
            patch.dict(log_writer.lost_lines, clear=True),
        ):
            self.cleanup.enter_context(fake)
        self.restart()

    def new_lock(self) -> contextlib.nullcontext[None]:
        return contextlib.nullcontext()

    def new_writer(self, name: str, descriptor: int, timeout_s: float) -> log_writer.StreamWriter:
        self.cleanup.callback(os.close, descriptor)
        return log_writer.StreamWriter(name, descriptor, timeout_s=timeout_s)

    def write(self, descriptor: int, data: bytes) -> int:
        if not self.free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        written = os.write(descriptor, data[: self.free_bytes])
        self.free_bytes -= written
        return written

    def lines(self) -> list[dict[str, int]]:
        """Return the lines that a reader can parse, the oldest first."""
        found = []
        for path in (*sorted(self.directory.glob("old-*")), self.path):
            for text in path.read_text().splitlines():
                with contextlib.suppress(ValueError):
                    found.append(json.loads(text))
        return found

    def check_line(self, has_room: bool) -> None:
        """Run the thread, and check what the daemon says about the line of the last call."""
        with contextlib.suppress(_IdleError):
            self.thread.call_args.kwargs["target"]()
        errors = self.logger.error.call_count
        reported = sum(each.args[1] for each in self.logger.warning.call_args_list)
        if has_room:
            self.expected.append(self.calls)
            assert self.lines()[-1].get("skipped_refusals", 0) == self.skipped
            assert reported == self.lost
            assert errors == 0
            self.lost = 0
        else:
            assert errors == (0 if self.lost else 1), "each outage is logged once"
            self.lost += 1
        self.skipped = 0
        self.logger.reset_mock()

    @rule(is_refused=st.booleans())
    def call(self, is_refused: bool) -> None:
        self.calls += 1
        has_room = self.free_bytes > _PLENTY_BYTES // 2
        if is_refused:
            self.refusals += 1
            self.log.write_refusal({"number": self.calls})
        else:
            self.log.write({"number": self.calls})
        if is_refused and self.refusals > _REFUSALS_PER_S:
            self.skipped += 1
        else:
            self.check_line(has_room)

    @rule()
    def flood(self) -> None:
        for _ in range(_REFUSALS_PER_S + 1):
            self.call(is_refused=True)

    @rule()
    def wait(self) -> None:
        self.now_s += 1
        self.refusals = 0

    @rule(free_bytes=st.sampled_from([0, 1, 5]))
    def fill_disk(self, free_bytes: int) -> None:
        self.free_bytes = free_bytes
        self.call(is_refused=False)

    @rule()
    def free_disk(self) -> None:
        self.free_bytes = _PLENTY_BYTES

    @rule(is_renamed=st.booleans())
    def reopen(self, is_renamed: bool) -> None:
        if is_renamed:
            self.rotations += 1
            self.path.rename(self.directory / f"old-{self.rotations:03}")
        self.log.reopen()

    @rule()
    def restart(self) -> None:
        self.log = audit.AuditLog(str(self.path))
        self.refusals = 0
        #: Refusals and lost lines that this process has not mentioned yet.
        self.skipped = 0
        self.lost = 0

    @invariant()
    def each_line_that_had_room_can_be_read(self) -> None:
        assert [each["number"] for each in self.lines()] == self.expected

    def teardown(self) -> None:
        with self.cleanup:
            self.free_disk()
            self.call(is_refused=False)
            self.each_line_that_had_room_can_be_read()


@pytest.mark.parametrize("examples", [10, more(200)])
def test_an_outage_is_reported_and_damages_no_later_line(examples: int) -> None:
    limits = settings(max_examples=examples, stateful_step_count=20, deadline=None)
    run_state_machine_as_test(AuditOutages, settings=limits)
