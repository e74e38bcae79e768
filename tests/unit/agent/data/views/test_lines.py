"""The comparison of texts is always right, short for usual changes, and never takes long."""

import random
import re
import time
from collections.abc import Callable

import pytest

from prism_agent.data.views.lines import hunks, split_lines
from tests.rigs.seeds import more


def apply(old: bytes, patch: bytes) -> bytes:
    lines = split_lines(old)
    result = list[bytes]()
    position = 0
    for hunk in re.split(rb"(?m)^(?=@@)", patch)[1:]:
        header, *body = split_lines(hunk)
        start, count = re.findall(rb"-(\d+)(?:,(\d+))?", header)[0]
        start = int(start) if count == b"0" else int(start) - 1
        assert start >= position
        result += lines[position:start]
        position = start
        for line, following in zip(body, [*body[1:], b""], strict=True):
            text = line[1:-1] if following.startswith(b"\\") else line[1:]
            if line[:1] in b" -":
                assert lines[position] == text
                position += 1
            if line[:1] in b" +":
                result.append(text)
    return b"".join(result + lines[position:])


def diff(old: bytes, new: bytes) -> bytes:
    return b"".join(hunks(split_lines(old), split_lines(new)))


@pytest.mark.parametrize("examples", [400, more(3000)])
def test_a_patch_turns_the_old_text_into_the_new_one(examples: int) -> None:
    chance = random.Random(1)
    for _ in range(examples):
        letters = b"\n" * chance.choice((3, 9)) + b"abcdefgh\r"[: chance.randint(1, 9)]
        old, new = (bytes(chance.choices(letters, k=chance.randrange(60))) for _ in "12")
        if chance.random() < 0.5:
            new = old[:10] + new[:3] + old[12:40] + new[3:5] + old[43:]
        assert apply(old, diff(old, new)) == new


def test_a_patch_has_only_the_changed_lines_also_if_all_lines_repeat() -> None:
    old = [b"%d\n" % (number % 7) for number in range(5000)]
    new = [*old[:100], b"new\n", *old[100:4000], *old[4001:]]
    assert diff(b"".join(old), b"".join(new)) == (
        b"@@ -98,6 +98,7 @@\n 6\n 0\n 1\n+new\n 2\n 3\n 4\n"
        b"@@ -3998,7 +3999,6 @@\n 0\n 1\n 2\n-3\n 4\n 5\n 6\n"
    )


@pytest.mark.parametrize(
    "line",
    [lambda chance: chance.randrange(2), lambda chance: chance.randrange(30_000)],
    ids=["two values", "many values"],
)
def test_hostile_texts_take_little_time(line: Callable[[random.Random], int]) -> None:
    chance = random.Random(1)
    old, new = (b"".join(b"%d\n" % line(chance) for _ in range(30_000)) for _ in "12")
    began_s = time.process_time()
    patch = diff(old, new)
    assert time.process_time() - began_s < 5
    assert apply(old, patch) == new
