"""Tests wait for conditions. A fixed wait is too short on a busy machine."""

import ast
from collections.abc import Iterator
from pathlib import Path

TESTS = Path(__file__).parents[1]
#: Their time is virtual, or they keep a real cluster in a fault for some time.
_EXEMPT = {"sim", "chaos", "nemesis", "regions", "soak"}


def _fixed_sleeps(node: ast.AST) -> Iterator[ast.Call]:
    """Yield the calls of `sleep` that take time, unless they are in a loop with a condition."""
    is_sleep = isinstance(node, ast.Call) and ast.unparse(node.func).split(".")[-1] == "sleep"
    if is_sleep and ast.unparse(node.args[0]) != "0":
        yield node
    if not isinstance(node, ast.While):
        for child in ast.iter_child_nodes(node):
            yield from _fixed_sleeps(child)


def test_a_test_sleeps_only_if_the_time_is_its_input() -> None:
    """Such as a slow peer, or the length of a fault. A comment on the line then says which."""
    unexplained = []
    for path in TESTS.rglob("*.py"):
        text = path.read_text()
        if path.relative_to(TESTS).parts[0] in _EXEMPT or "sleep(" not in text:
            continue
        lines = text.splitlines()
        sleeps = _fixed_sleeps(ast.parse(text))
        unexplained += [f"{path}:{it.lineno}" for it in sleeps if "#" not in lines[it.lineno - 1]]
    assert not unexplained
