"""Finds the few rules of an ignore file that can match a path, however many rules the file has."""

from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final, Generic, TypeVar

#: The longest key of a rule. Each length costs one lookup for each character of a path.
_KEY_LENGTH_MAX: Final = 8
#: Up to this number of rules, trying all of them is faster than these lookups.
_UNINDEXED_RULES_MAX: Final = 5

_Rule = TypeVar("_Rule")
_Text = TypeVar("_Text", str, bytes)


class RuleIndex(Generic[_Text, _Rule]):
    """Stores each rule under a key: a short text that all its matches contain.

    Attributes:
        rules: All rules, in the order in which they were added.
    """

    def __init__(self) -> None:
        self.rules: list[_Rule] = []
        #: Indexes into `rules`.
        self._by_key: dict[_Text, list[int]] = {}
        self._without_key: list[int] = []
        self._key_lengths = set[int]()

    def add(self, rule: _Rule, literals: Iterable[_Text]) -> None:
        """Add a rule, with texts that a path must all contain to match it."""
        keys = [
            key
            for literal in sorted(filter(None, literals), key=len, reverse=True)
            for key in _substrings(literal, min(len(literal), _KEY_LENGTH_MAX))
        ]
        if keys:
            key = min(keys, key=lambda each: len(self._by_key.get(each, ())))
            self._by_key.setdefault(key, []).append(len(self.rules))
            self._key_lengths.add(len(key))
        else:
            self._without_key.append(len(self.rules))
        self.rules.append(rule)

    def candidates(self, path: _Text) -> Sequence[_Rule]:
        """Return the rules that may match a path, in their order."""
        if len(self.rules) <= _UNINDEXED_RULES_MAX:
            return self.rules
        keys: set[_Text] = set()
        for length in self._key_lengths:
            keys |= self._by_key.keys() & _substrings(path, length)
        found = sorted(chain(self._without_key, *(self._by_key[key] for key in keys)))
        return [self.rules[index] for index in found]


def _substrings(text: _Text, length: int) -> list[_Text]:
    return [text[start : start + length] for start in range(len(text) - length + 1)]
