"""Reads WebSocket data with very many messages, without blocking the event loop."""

from collections.abc import Generator
from typing import Final, Self

from wsproto.connection import Connection
from wsproto.events import Event

#: Maximum number of events in one turn. Reading them takes a few milliseconds.
EVENTS_MAX: Final = 100
#: The pause that lets other tasks run before the next parts are read.
PAUSE_S: Final = 0.005


class TurnSocket(Connection):
    """An open WebSocket of wsproto that returns a limited number of events in each turn.

    Attributes:
        is_interrupted: Whether the last call of `events` has ended because the turn is over. Then
            call it again after a pause, and receive nothing until then.
    """

    is_interrupted = False

    @classmethod
    def of(cls, connection: Connection) -> Self:
        """Return a connection of this class that replaces an existing one."""
        instance = cls.__new__(cls)
        instance.__dict__.update(connection.__dict__)
        return instance

    def events(self) -> Generator[Event, None, None]:
        """Yield the next events."""
        self.is_interrupted = False
        for number, event in enumerate(super().events(), 1):
            self.is_interrupted = number == EVENTS_MAX
            yield event
            if self.is_interrupted:
                return
