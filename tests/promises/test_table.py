"""The table of promises still fits the documentation, the source and the tests."""

import ast
from collections.abc import Iterator

from tests.promises.table import ROOT, Promise, read_promises


def _problems(promise: Promise, page: str) -> Iterator[str]:
    if promise.says not in page:
        yield f"{promise.page} does not say {promise.says!r}"
    source = (ROOT / promise.file).read_text()
    if (count := source.count(promise.old)) != 1:
        yield f"{promise.file} has {promise.old!r} {count} times"
    if promise.old == promise.new or max(promise.old.count("\n"), promise.new.count("\n")) > 2:
        yield "the bug must change one to three lines"
    file, _, function = promise.test.partition("::")
    if f"def {function}(" not in (ROOT / file).read_text():
        yield f"{file} has no {function}"


def test_each_promise_has_its_sentence_its_code_and_its_test() -> None:
    pages: dict[str, str] = {}
    problems = []
    for each in read_promises():
        if each.page not in pages:
            pages[each.page] = each.read_page()
        problems += [f"{each.name}: {text}" for text in _problems(each, pages[each.page])]
    assert not problems, "\n".join(["update tests/promises/*.toml:", *problems])


def test_each_bug_is_valid_python() -> None:
    for each in read_promises():
        if each.file.endswith(".py"):
            ast.parse((ROOT / each.file).read_text().replace(each.old, each.new), each.name)
