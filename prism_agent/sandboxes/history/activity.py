"""Follows the commands and file calls of a sandbox that have begun and not ended."""

import time

from prism.history.v1 import history_pb2 as pb


class RunningCalls:
    """What runs in a sandbox now."""

    def __init__(self) -> None:
        #: For each command or file call: whether another one ran at the same time.
        self._overlaps: dict[object, bool] = {}

    def __bool__(self) -> bool:
        return bool(self._overlaps)

    def begin(self, key: object) -> None:
        """Note that something begins."""
        self._overlaps = dict.fromkeys((*self._overlaps, key), bool(self._overlaps))

    def end(self, key: object, step: pb.Step) -> None:
        """Note its end, and what is known about it in its step."""
        if not step.HasField("end_time"):
            step.end_time.FromNanoseconds(time.time_ns())
        step.overlaps = self._overlaps.pop(key, False) or bool(self._overlaps)
