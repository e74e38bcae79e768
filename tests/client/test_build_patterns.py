"""Patterns of .dockerignore, `--exclude` and COPY: as Docker's, and without exponential time."""

import random
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_client import ClientError
from prism_client.aio.building import context as context_module
from prism_client.aio.building.context import Context
from prism_client.aio.building.patterns import Pattern, Patterns, match_names


@pytest.mark.parametrize(
    ("patterns", "path", "is_excluded"),
    [
        # From the tests of github.com/moby/patternmatcher.
        ("**", "dir/file", True),
        ("dir/**", "dir/dir2/file", True),
        ("abc/**", "abc", False),
        ("**/dir2/*", "dir/dir2/file", True),
        ("**file", "dir/dir/file", True),
        ("**/file*txt", "dir/dir/file.txt", True),
        ("**/**/*.txt", "file.txt", True),
        ("a**/*.txt", "a/dir/dir/file.txt", True),
        ("a/*.txt", "a/dir/file.txt", False),
        ("a[b-d]e", "aae", False),
        ("a[^b-d]e", "aze", True),
        ("abc?def", "abcdef", False),
        ("a\\\\", "a\\", True),
        ("a\\*b", "axb", False),
        ("**/.foo", "bar.foo", False),
        ("a.|)$(}+{bc", "a.|)$(}+{bc", True),
        ("a*b*c*d*e*/f", "axbxcxdxe/xxx/f", False),
        ("a*b?c*x", "abxbbxdbxebxczzy", False),
        ("[\\-x]", "-", True),
        ("docs\n!docs/README.md", "docs/README.md", False),
        ("!file.go\n*.go", "file.go", True),
        ("**\n!util/web\nutil/web/foo", "util/web/foo", True),
        # A directory matches with all that is in it.
        ("a/b", "a/b/c", True),
        ("a/b", "a/bc", False),
    ],
)
def test_patterns_mean_what_they_mean_in_docker(
    patterns: str, path: str, is_excluded: bool
) -> None:
    assert Patterns(patterns.split("\n")).match(path) is is_excluded


@pytest.mark.parametrize("pattern", ["[", "[]a]", "[-]", "[x-]", "[a-b-c]", "a\\", "!", "x" * 5000])
def test_invalid_patterns_are_refused(pattern: str) -> None:
    with pytest.raises(ClientError, match="pattern"):
        Patterns([pattern])


@pytest.mark.parametrize("part", ["**a", "*a", "**/*a", "?*", "[a-f]*", "**/a/**"])
def test_no_pattern_takes_exponential_time(part: str) -> None:
    """A pattern of 22 characters once took hours."""
    begin_s = time.process_time()
    for count in (7, 4000 // len(part)):
        patterns = Patterns([part * count + "b"])
        for path in ("a" * 4000, "a/" * 2000):
            patterns.match(path)
        match_names(["a" * 255] * 20, part * count + "b")
    assert time.process_time() - begin_s < 10


def test_source_with_many_wildcards_is_found_once(tmp_path: Path) -> None:
    (tmp_path / "/".join("a" * 30)).mkdir(parents=True)
    context = Context(tmp_path, tmp_path / "Dockerfile")
    begin_s = time.process_time()
    assert len(context.find_paths("**/a" * 8, any_depth=True)) == 23
    assert time.process_time() - begin_s < 10


def test_links_do_not_lead_in_circles(tmp_path: Path) -> None:
    for number in range(100):
        (tmp_path / str(number)).symlink_to(".")
    (tmp_path / "loop").symlink_to("loop")
    context = Context(tmp_path, tmp_path / "Dockerfile")
    assert context.find("*/" * 8) == []
    with pytest.raises(ClientError, match="is not in the build's directory"):
        context.find("loop")


def test_matches_have_a_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(context_module, "MATCHES_MAX", 10)
    for number in range(20):
        (tmp_path / str(number)).touch()
    with pytest.raises(ClientError, match="more than"):
        Context(tmp_path, tmp_path / "Dockerfile").find("*")


def test_patterns_that_cannot_match_change_no_result() -> None:
    choice = random.Random(1)
    tokens = ["a", "b", "ab", "/", "*", "**", "**/", "?", "[ab]"]
    paths = ["a", "b", "ab", "a/b", "b/a/ab", "ab/ab/b", "a/a/a/ba"]
    for _ in range(300):
        lines = [
            choice.choice(("", "!")) + "".join(choice.choices(tokens, k=choice.randint(1, 4)))
            for _ in range(4)
        ]
        few = Patterns(lines)
        many = Patterns([*lines, *["other"] * 20])
        assert [*map(many.match, paths)] == [*map(few.match, paths)], lines


def test_a_path_tries_few_of_many_patterns(monkeypatch: pytest.MonkeyPatch) -> None:
    patterns = Patterns(f"**/n{number}/*.o" for number in range(1000, 2000))
    assert patterns.match("source/n1234/a.o")
    monkeypatch.setattr(Pattern, "depths", depths := Mock(return_value=0))
    patterns.match("source/n1234/a.o")
    assert 0 < depths.call_count < 10
