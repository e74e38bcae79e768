"""Path patterns in Docker's syntax, for .dockerignore, `--exclude` and the sources of COPY."""

import os
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from prism_client.errors import ClientError
from prism_contract.limits import PATH_LENGTH_MAX
from prism_contract.names import shorten
from prism_formats.rule_index import RuleIndex

#: Maximum number of state transitions that a pattern caches. Ordinary patterns have a few hundred.
#: With the cache, 12 patterns need 0.5 s for 20,000 paths instead of 4.6 s.
_CACHED_TRANSITIONS_MAX: Final = 5000
#: On Windows, Docker has no escape character.
_ESCAPE: Final = "\\" if os.sep == "/" else ""


class _State(dict[str, "_State"]):
    """A state of the automaton: a set of positions in a pattern. Its items cache transitions.

    Args:
        pattern: The pattern.
        places: The positions in the pattern, as a bit mask.
        inside: The `**` wildcards that have begun to match, as a bit mask. They can end after any
            slash.
    """

    __slots__ = ("inside", "is_final", "pattern", "places")

    def __init__(self, pattern: "Pattern", places: int, inside: int) -> None:
        self.pattern = pattern
        self.places = places
        self.inside = inside
        #: Whether the rest of the path does not matter.
        self.is_final = not places | inside

    def __missing__(self, character: str) -> "_State":
        following = self[character] = self.pattern.move(self, character)
        return following


class Pattern:
    r"""A pattern that matches a path, and everything below it.

    `*` and `?` stand for characters of one name, `[a-z]` for one character, and `**` for any number
    of directories. `\` escapes a wildcard.

    Patterns come from untrusted images. A regular expression can need exponential time, because it
    backtracks. This class simulates an NFA instead: each character of the path advances all
    positions in the pattern at once, as bits of a number.

    Raises:
        ClientError: The pattern is invalid.
    """

    def __init__(self, text: str) -> None:
        if len(text) > PATH_LENGTH_MAX:
            raise ClientError(f"{shorten(text)}: no path is as long as this pattern")
        #: The positions before literal characters, and before each `?`.
        self._characters: dict[str, int] = {}
        self._any = 0
        #: For each character class: its position, its ranges of characters, and whether it is
        #: negated.
        self._sets: list[tuple[int, list[tuple[str, str]], bool]] = []
        #: The positions at `*`, at `**` for whole directories, and at `**` for any text.
        self._names = self._directories = self._texts = 0
        self._end = 1
        #: Texts that each matching path contains.
        self.literals = [""]
        for token, argument in _tokens(text):
            self._add(token, argument)
            if token:
                self.literals.append("")
            else:
                self.literals[-1] += argument
        self._skipped = self._names | self._directories | self._texts
        self._reset_cache()

    def _add(self, token: str, argument: str) -> None:
        place = self._end
        match token:
            case "*":
                self._names |= place
            case "**/":
                self._directories |= place
            case "**":
                self._texts |= place
            case "?":
                self._any |= place
            case "[":
                self._sets.append((place, *_parse_set(argument)))
            case _:
                self._characters[argument] = self._characters.get(argument, 0) | place
        self._end <<= 1

    def _reset_cache(self) -> None:
        self._cached_transitions = 0
        self._states: dict[tuple[int, int], _State] = {}
        self._start = self._enter(1, 0)

    def match(self, path: str) -> bool:
        """Return whether the pattern matches a relative path, or a directory above it."""
        return bool(self.depths(path))

    def depths(self, path: str) -> int:
        """Return a bit mask: bit N is set if the pattern matches the first N + 1 components."""
        if self._cached_transitions > _CACHED_TRANSITIONS_MAX:
            self._reset_cache()
        state = self._start
        matched_depths = 0
        for depth, name in enumerate(path.split("/")):
            for character in name:
                state = state[character]
                if state.is_final:
                    return matched_depths
            matched_depths |= bool(state.places & self._end) << depth
            state = state["/"]
        return matched_depths

    def move(self, state: _State, character: str) -> _State:
        """Return the state after one more character."""
        self._cached_transitions += 1
        matching = self._characters.get(character, 0)
        stays = state.places & self._texts
        for place, ranges, is_negated in self._sets:
            if state.places & place:
                is_inside = any(first <= character <= last for first, last in ranges)
                matching |= place if is_inside != is_negated else 0
        if character == "/":
            stays |= state.inside << 1
        else:
            matching |= self._any
            stays |= state.places & self._names
        return self._enter((state.places & matching) << 1 | stays, state.inside)

    def _enter(self, places: int, inside: int) -> _State:
        """Return the state for some positions, plus those after wildcards that match no text."""
        # The carry of the addition propagates a bit across adjacent wildcards.
        places |= (self._skipped + (places & self._skipped)) ^ self._skipped
        inside |= places & self._directories
        return self._states.setdefault((places, inside), _State(self, places, inside))


def _tokens(text: str) -> Iterator[tuple[str, str]]:
    """Yield the tokens of a pattern: a wildcard, or "" with a literal character.

    As in Docker, a trailing `**` matches any text. A leading `**` does so too if a name without
    wildcards follows it.
    """
    position = 0
    is_suffix = text.startswith("**") and not any(each in text[2:] for each in f"*?[]{_ESCAPE}")
    while position < len(text):
        character = text[position]
        position += 1
        if text.startswith("**", position - 1):
            position += 1
            if text.startswith("/", position):
                position += 1
                is_suffix = False
            yield ("**" if position == len(text) or is_suffix else "**/"), ""
        elif character == "[":
            end = _end_of_set(text, position)
            yield "[", text[position:end]
            position = end + 1
        elif character == _ESCAPE:
            if position == len(text):
                raise _invalid(text)
            yield "", text[position]
            position += 1
        else:
            yield (character if character in "*?" else ""), character


def _end_of_set(text: str, position: int) -> int:
    """Return the position of the `]` that ends a set."""
    end = position
    while end < len(text) and text[end] != "]":
        end += 2 if text[end] == _ESCAPE else 1
    if end >= len(text) or text[position:end] in ("", "^"):
        raise _invalid(text)
    return end


def _parse_set(text: str) -> tuple[list[tuple[str, str]], bool]:
    """Return the ranges of a character class such as `^a-z_`, and whether it is negated."""
    is_negated = text.startswith("^")
    ranges = []
    rest = iter(text.removeprefix("^"))
    #: In this list, None stands for the `-` of a range.
    parts = [next(rest) if each == _ESCAPE else None if each == "-" else each for each in rest]
    while parts:
        first = last = parts.pop(0)
        if parts and parts[0] is None:
            last = parts[1] if len(parts) > 1 else None
            del parts[:2]
        if first is None or last is None:
            raise _invalid(f"[{text}]")
        ranges.append((first, last))
    return ranges, is_negated


def _invalid(text: str) -> ClientError:
    return ClientError(f"{shorten(text)} is not a valid pattern for paths")


class Patterns:
    """Patterns of .dockerignore or `--exclude`. The last pattern that matches a path wins.

    Raises:
        ClientError: One of them is invalid.
    """

    def __init__(self, patterns: Iterable[str]) -> None:
        #: Whether a pattern excludes files or includes them again, and the pattern.
        self._patterns = RuleIndex[str, tuple[bool, Pattern]]()
        for text in filter(None, map(str.strip, patterns)):
            pattern = Pattern(_clean(text.removeprefix("!")))
            self._patterns.add((not text.startswith("!"), pattern), pattern.literals)
        #: Whether a file in an excluded directory can be included again.
        self.has_exceptions = any(not excludes for excludes, _ in self._patterns.rules)

    def __bool__(self) -> bool:
        return bool(self._patterns.rules)

    def match(self, path: str) -> bool:
        """Return whether a relative path is excluded."""
        candidates = self._patterns.candidates(path)
        matches = [(excludes, each.depths(path)) for excludes, each in candidates]
        matches = [(excludes, depths) for excludes, depths in matches if depths]
        if not matches or matches[-1][0]:
            return bool(matches)
        # As in Docker, a pattern applies to the files in a directory only if it has changed the
        # result for the directory. So `!src` does not undo an earlier `**/.env`.
        excluded = False
        applied = set()
        for depth in range(path.count("/") + 1):
            excluded = False
            for number, (excludes, depths) in enumerate(matches):
                if number in applied or (excludes != excluded and depths >> depth & 1):
                    applied.add(number)
                    excluded = excludes
        return excluded


def _clean(text: str) -> str:
    text = text.strip()
    if not text:
        raise ClientError("! is not a valid pattern for paths")
    return os.path.normpath(text.lstrip("/") or ".").replace(os.sep, "/")


def match_names(names: Sequence[str], pattern: str) -> list[str]:
    """Return the names that match one part of a path, in their order."""
    # Within one name, `**` means the same as `*`.
    while "**" in pattern:
        pattern = pattern.replace("**", "*")
    parsed = Pattern(pattern)
    return [name for name in names if parsed.match(name)]


def has_wildcard(text: str) -> bool:
    """Return whether a path component contains a wildcard."""
    return any(character in text for character in "*?[")
