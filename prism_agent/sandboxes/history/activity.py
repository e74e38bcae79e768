"""Tracks the commands and file calls of a sandbox that are in progress."""

import time

from prism.history.v1 import history_pb2 as pb


class RunningCalls:
    """The commands and file calls in progress in a sandbox, and whether they overlap."""

    def __init__(self) -> None:
        #: For each command or file call: whether another one ran at the same time.
        self._overlaps: dict[object, bool] = {}

    def begin(self, key: object) -> None:
        """Record that a command or a file call begins."""
        self._overlaps = dict.fromkeys((*self._overlaps, key), bool(self._overlaps))

    def end(self, key: object, step: pb.Step) -> None:
        """Record the end of a command or file call, and complete its step."""
        if not step.HasField("end_time"):
            step.end_time.FromNanoseconds(time.time_ns())
        step.overlaps = self._overlaps.pop(key, False) or bool(self._overlaps)

    def split(self) -> bool:
        """Note that a mark takes changes of the running calls. Return whether several run."""
        self._overlaps = dict.fromkeys(self._overlaps, True)
        return len(self._overlaps) > 1
