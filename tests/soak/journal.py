"""What has happened in a run. Each event is printed and written to a file at once."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path


@dataclass
class Span:
    """A fault or an alert, in seconds since the start. While it lasts, it has no end."""

    name: str
    begin_s: float
    end_s: float | None = None


class Journal:
    """The events of a run, whose files are in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.failures: list[str] = []
        self.spans: list[Span] = []
        #: Set when the state of the cluster should be saved.
        self.wants_evidence = asyncio.Event()
        self._start_s = time.monotonic()

    @property
    def now_s(self) -> float:
        return time.monotonic() - self._start_s

    def note(self, text: str) -> None:
        line = f"{time.strftime('%T')} {self.now_s:5.0f} s  {text}"
        print(line, flush=True)
        with (self.directory / "events.log").open("a") as file:
            print(line, file=file)

    def fail(self, text: str) -> None:
        """Let the run fail. It goes on, so that one long run can find several bugs."""
        if text not in self.failures:
            self.failures.append(text)
            self.note(f"FAILURE: {text}")
            self.wants_evidence.set()

    @contextmanager
    def span(self, name: str, subject: str) -> Iterator[None]:
        span = Span(name, self.now_s)
        self.spans.append(span)
        self.note(f"begins: {name} {subject}")
        yield
        span.end_s = self.now_s
        self.note(f"ends: {name} {subject}")
