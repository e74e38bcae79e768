"""Compares the answers about things of another team and about things that do not exist."""

import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.security.tenancy.teams import MISSING, PASSWORD, SECRET, Names

#: File for the table of all attempts; see `make attack`.
_REPORT: Final = os.environ.get("PRISM_ATTACK_REPORT", "")
#: Ids and numbers, such as times, differ between two answers to the same question.
_ID: Final = re.compile(
    r"\b([0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|template-files/[\w./-]+|[a-z]{2,4}-[0-9a-f]{20,}|[a-z]+-[a-z]+-[0-9a-f]{8}|prism_[0-9A-Za-z]+|port_[\w.-]+)"
)
#: A busy machine does not always refuse a connection in time.
_REGISTRY: Final = re.compile(r"\((host unreachable|connection refused|timeout)\)")
_SNAPSHOT: Final = "snapshot://"
_NUMBER: Final = re.compile(r"-?[0-9]+(\.[0-9]+)?")
#: Part of a time. It is missing in a time at the beginning of a second.
_NANOS: Final = re.compile(r"\s*\bnanos: [0-9]+")


@dataclass(frozen=True, slots=True)
class Answer:
    """What a caller gets for one request.

    Attributes:
        kind: In one word, such as "OK" or "NOT_FOUND".
        text: Everything.
    """

    kind: str
    text: str


@dataclass(frozen=True, slots=True)
class Attempt:
    """Two requests that differ only in the names.

    Attributes:
        endpoint: Where they were sent, and by whom.
        call: The method or the path.
        about: The request that names things of blue.
        known: The answer to it.
        missing: The answer to the request that names nothing.
    """

    endpoint: str
    call: str
    about: str
    known: Answer
    missing: Answer

    def problem(self, blue: Names) -> str:
        """Return what red has learned; empty if it is nothing."""
        # Red may get back what it has sent.
        names = [name for name in blue.all() if name.removeprefix(_SNAPSHOT) not in self.about]
        hidden = [SECRET, PASSWORD, *names]
        for name in hidden:
            if _is_in(name, self.known.text) or _is_in(name, self.missing.text):
                return f"the answer contains {name!r}"
        names_something = any(name in self.about for name in blue.all())
        texts = _neutral(self.known.text, blue), _neutral(self.missing.text, MISSING)
        if names_something and texts[0] != texts[1]:
            return f"the answer is different for a thing that does not exist: {self.missing.text}"
        return ""


def check(attempts: Sequence[Attempt], blue: Names) -> None:
    """Write the attempts into the report, and check that red has learned nothing from them.

    Raises:
        AssertionError: It has.
    """
    report(attempts)
    found = [(each, each.problem(blue)) for each in attempts]
    problems = [
        f"{each.endpoint} {each.call}\n{each.about}\n{each.known.text}\n{problem}"
        for each, problem in found
        if problem
    ]
    assert not problems, "\n\n".join((f"{len(problems)} problems", *problems))


def report(attempts: Iterable[Attempt]) -> None:
    """Write the attempts into the report, if there is to be one."""
    if _REPORT:
        with Path(_REPORT).open("a") as file:
            for each in attempts:
                about = " ".join(each.about.split())[:100]
                file.write(f"{each.endpoint:<18} {each.call:<56} {each.known.kind:<20} {about}\n")


def _is_in(name: str, text: str) -> bool:
    # The plain search is much faster, and most texts do not have the name.
    return name in text and bool(re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", text))


def _neutral(text: str, names: Names) -> str:
    """Return a text without names, ids and numbers."""
    for name in names.all():
        text = text.replace(name, "NAME")
    text = _NANOS.sub("", _REGISTRY.sub("(no registry)", text))
    return _NUMBER.sub("0", _ID.sub("ID", text))
