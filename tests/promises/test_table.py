"""The table of promises still fits the documentation, the source and the tests."""

import ast
from collections.abc import Iterator

from tests.promises.table import ROOT, Promise, find_promises, read_pages, read_promises


def _problems(promise: Promise) -> Iterator[str]:
    source = (ROOT / promise.file).read_text()
    if (count := source.count(promise.old)) != 1:
        yield f"{promise.file} has {promise.old!r} {count} times"
    if promise.old == promise.new or max(promise.old.count("\n"), promise.new.count("\n")) > 2:
        yield "the bug must change one to three lines"
    file, _, function = promise.test.partition("::")
    if f"def {function}(" not in (ROOT / file).read_text():
        yield f"{file} has no {function}"


def test_the_pages_make_exactly_the_promises_of_the_table() -> None:
    made = find_promises(read_pages())
    names = {each.name for each in read_promises()}
    dropped = sorted(names - made.keys())
    assert not dropped, "write <!-- promises: NAME --> below the heading that makes each promise"
    unguarded = {name: page for name, page in made.items() if name not in names}
    assert not unguarded, "tests/promises/*.toml has no test for these promises"


def test_each_promise_has_its_code_and_its_test() -> None:
    problems = [f"{each.name}: {text}" for each in read_promises() for text in _problems(each)]
    assert not problems, "\n".join(["update tests/promises/*.toml:", *problems])


def test_each_bug_is_valid_python() -> None:
    for each in read_promises():
        if each.file.endswith(".py"):
            ast.parse((ROOT / each.file).read_text().replace(each.old, each.new), each.name)
