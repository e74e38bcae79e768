"""Checks that each statement does one thing: `python deploy/check_style.py [FILE ...]`.

ruff has no stable rules for `a, b = x, y`, `a = a + 1`, `assert (a, b) == (x, y)` and `fmt: skip`.
Its rule PT018 finds `assert a and b`. This also finds annotations that break in Python 3.14,
threads that outlive their caller, subprocesses of the event loop, and new copies of a backoff, a
token bucket or a cache that evicts.
"""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

#: The comments that turn the formatter off.
SKIP: Final = re.compile(r"\s*# fmt: (?:skip|off)(?=$|  #)")
#: A shorter collection is easy to read with one entry on each line.
_TABLE_ENTRIES_MIN: Final = 6
#: Keeps the annotations of a file as text.
_POSTPONE: Final = "from __future__ import annotations"
#: ruff can ban functions, but no methods.
_BARE_THREAD_CALL: Final = re.compile(r"\b(?:to_thread|run_in_executor)\b")
#: The methods of the event loop behind `asyncio.create_subprocess_exec`, which ruff bans.
_LOOP_SUBPROCESS: Final = re.compile(r"\bsubprocess_(?:exec|shell)\b")
#: The only file of the product that may make bare thread calls.
_THREAD_HELPERS: Final = Path("prism_contract/threads.py")
#: A delay that grows: `pause_s = min(2 * pause_s, …)`, `pause_s *= 2` or `min(FIRST_S * 2**n, …)`.
_OWN_BACKOFF: Final = re.compile(
    r"\b(\w+_m?s) = min\((?:[\d.]+ \* \1|\1 \* [\d.]+),"
    r"|_m?s \*= (?:2|1\.5)\b"
    r"|_M?S(?:_MIN)? (?:\* 2 ?\*\*|<<)"
)
#: Tokens that grow with the time: `(now_s - last_s) * RATE_PER_S`.
_OWN_BUCKET: Final = re.compile(r"_s\) \* [\w.]*(?:per_s|per_second|\brate)\b", re.IGNORECASE)
#: The removal of the oldest entry of a dictionary.
_OWN_EVICTION: Final = re.compile(r"(?:\bdel \S+\[|\.pop\()next\(iter\(|\.popitem\(last=False\)")
#: The choice of an RPC. It needs no import, so the import rules cannot see it.
_STUB: Final = re.compile(r"\bstubs\.\w|\.stubs\b|lambda (\w+): \1\.\w+\.[A-Z]\w+\b(?!\()")
#: The packages that call the cluster as its clients.
_CALLERS: Final = ("prism_cli", "prism_client", "prism_gateway")
#: In these packages, only the operations, the transport below them, and relays may choose an RPC.
_MAY_USE_STUBS: Final = re.compile(
    r"prism_client/aio/(operations/|streams/|(connection|routing|direct|watching|exec|file_watch"
    r"|copy_paths|forwarding|reverse_forwarding)\.py)|prism_gateway/(rest/|ports/tunnel\.py)"
)
#: They run on all systems, and only the daemons depend on cachetools.
_CLIENT_PACKAGES: Final = ("prism_cli", "prism_client", "prism_contract", "prism_formats")
#: Files that may contain these patterns, each with its reason.
_OWN_PLUMBING: Final = {
    "prism_agent/data/chunks/mounts.py": "eviction unmounts, and one reader takes no lock",
    "prism_agent/data/logs/steps.py": "the size of an entry depends on the other entries",
    "prism_agent/gate/ledger.py": "the ledger records which calls it has evicted",
    "prism_agent/reconciler/transitions.py": "it is a queue",
    "prism_daemon_base/token_bucket.py": "it is the token bucket",
}


def source_files() -> list[Path]:
    """Return the Python files of the checkout, without the generated protos."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.py", ":!proto"]
    names = subprocess.check_output(command, text=True).splitlines()
    return [Path(name) for name in names if Path(name).exists()]


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the statements below a node. This is much faster than `ast.walk`."""
    for field in ("body", "handlers", "cases", "orelse", "finalbody"):
        for child in getattr(node, field, ()):
            yield child
            yield from statements(child)


def packed_pairs(node: ast.AST) -> list[tuple[ast.expr, ast.expr]]:
    """Return each target of `a, b = x, y` with its value, and nothing for other statements."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            if not any(isinstance(each, ast.Starred) for each in targets + values):
                return list(zip(targets, values, strict=True))
    return []


def reads(value: ast.expr, target: ast.expr) -> bool:
    """Return whether an expression names something that an assignment to a target changes."""
    if isinstance(target, ast.Tuple | ast.List):
        return any(reads(value, each) for each in target.elts)
    if isinstance(target, ast.Subscript | ast.Starred):
        return reads(value, target.value)
    text = ast.unparse(target)
    return any(type(each) is type(target) and ast.unparse(each) == text for each in ast.walk(value))


def is_swap(pairs: list[tuple[ast.expr, ast.expr]]) -> bool:
    """Return whether a value needs the old value of an earlier target."""
    return any(
        reads(value, target)
        for index, (_, value) in enumerate(pairs)
        for target, _ in pairs[:index]
    )


def _packs_constants(node: ast.AST) -> bool:
    """Return whether a statement is like `A, B = range(2)`, which leaves no room for comments."""
    match node:
        case ast.Assign([ast.Tuple(names)], value):
            source = value.generators[0].iter if isinstance(value, ast.GeneratorExp) else value
            is_constant = any(isinstance(each, ast.Name) and each.id.isupper() for each in names)
            return is_constant and ast.unparse(source).startswith("range(")
    return False


def _compares_tuples(node: ast.AST) -> bool:
    match node:
        case ast.Assert(ast.Compare(ast.Tuple(found), [ast.Eq()], [ast.Tuple(expected)])):
            return not any(isinstance(each, ast.Starred) for each in found + expected)
    return False


def _repeats_target(node: ast.AST) -> bool:
    """Return whether a statement is like `count = count + 1`."""
    match node:
        case ast.Assign([target], ast.BinOp(left, ast.Add() | ast.Sub())):
            return ast.unparse(left) == ast.unparse(target)
    return False


def _is_table(node: ast.AST | None) -> bool:
    match node:
        case ast.Tuple(elts=rows) | ast.List(elts=rows) | ast.Set(elts=rows):
            return len(rows) >= _TABLE_ENTRIES_MIN or any(map(_is_table, rows))
        case ast.Dict(values=rows):
            return len(rows) >= _TABLE_ENTRIES_MIN or any(map(_is_table, rows))
        case ast.Call(args=arguments):
            return any(map(_is_table, arguments))
        case ast.BinOp(left=left, right=right):
            return _is_table(left) or _is_table(right)
    return False


def _table_ends(scope: ast.Module | ast.ClassDef) -> Iterator[int]:
    """Yield the last line of each table: a long collection in a constant or in a decorator."""
    for node in scope.body:
        if isinstance(node, ast.ClassDef):
            yield from _table_ends(node)
        is_constant = isinstance(node, ast.Assign | ast.AnnAssign) and not packed_pairs(node)
        if is_constant and _is_table(node.value):
            yield node.end_lineno
        for decorator in getattr(node, "decorator_list", ()):
            if _is_table(decorator):
                yield decorator.end_lineno


def needless_skips(source: str, tree: ast.Module) -> list[int]:
    """Return the numbers of the lines that turn the formatter off for something but a table."""
    lines = enumerate(source.split("\n"), 1)
    skips = {number for number, line in lines if "fmt:" in line and SKIP.search(line)}
    return sorted(skips - set(_table_ends(tree)))


def _hidden_annotations(scope: ast.ClassDef) -> Iterator[int]:
    """Yield the lines of annotations that name a method of their class, such as `list`.

    Python 3.14 evaluates annotations when they are read (PEP 649). By then, the name means the
    method, and `inspect.signature` fails.
    """
    methods = [it for it in scope.body if isinstance(it, ast.FunctionDef | ast.AsyncFunctionDef)]
    names = {each.name for each in methods}
    annotations = [each.annotation for each in scope.body if isinstance(each, ast.AnnAssign)]
    for method in methods:
        annotations.append(method.returns)
        annotations += [it.annotation for it in ast.walk(method.args) if isinstance(it, ast.arg)]
    for annotation in filter(None, annotations):
        if any(isinstance(it, ast.Name) and it.id in names for it in ast.walk(annotation)):
            yield annotation.lineno


def problems(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line number and the advice for each problem in a file."""
    tree = ast.parse(source)
    evaluates_annotations = _POSTPONE not in source
    for node in statements(tree):
        pairs = packed_pairs(node)
        if (pairs and not is_swap(pairs)) or _packs_constants(node):
            yield node.lineno, "write one assignment on each line"
        if _compares_tuples(node):
            yield node.lineno, "check one thing in each assertion"
        if _repeats_target(node):
            yield node.lineno, "write += or -="
        if isinstance(node, ast.ClassDef) and evaluates_annotations:
            for number in _hidden_annotations(node):
                yield number, f"a method hides a name in this annotation: add `{_POSTPONE}`"
    for number in needless_skips(source, tree):
        yield number, "turn the formatter off only for a table in a constant or a decorator"


def bare_thread_calls(source: str) -> Iterator[tuple[int, str]]:
    """Like `problems`, for calls whose thread goes on after a cancellation."""
    for number, line in enumerate(source.split("\n"), 1):
        if _BARE_THREAD_CALL.search(line):
            yield number, f"use run_in_thread of {_THREAD_HELPERS}"


def loop_subprocesses(source: str) -> Iterator[tuple[int, str]]:
    """Like `problems`, for calls with which uvloop forks."""
    for number, line in enumerate(source.split("\n"), 1):
        if _LOOP_SUBPROCESS.search(line):
            yield number, "use Child of prism_daemon_base/children.py"


def own_plumbing(source: str, *, has_cachetools: bool = True) -> Iterator[tuple[int, str]]:
    """Like `problems`, for the usual forms of a backoff, a token bucket and a cache that evicts."""
    for number, line in enumerate(source.split("\n"), 1):
        if _OWN_BACKOFF.search(line):
            yield number, "use Backoff of prism_contract/backoff.py"
        if _OWN_BUCKET.search(line):
            yield number, "use TokenBucket of prism_daemon_base/token_bucket.py"
        if has_cachetools and _OWN_EVICTION.search(line):
            yield number, "use a cache of cachetools"


def raw_stubs(source: str) -> Iterator[tuple[int, str]]:
    """Like `problems`, for calls to the cluster that bypass the operations."""
    for number, line in enumerate(source.split("\n"), 1):
        if _STUB.search(line):
            yield number, "call an operation of prism_client/aio/operations"


def main(names: list[str]) -> int:
    status = 0
    for file in list(map(Path, names)) or source_files():
        source = file.read_text(encoding="utf-8")
        found = list(problems(source))
        if file.parts[0].startswith("prism_") and file != _THREAD_HELPERS:
            found += bare_thread_calls(source)
            found += loop_subprocesses(source)
            if file.as_posix() not in _OWN_PLUMBING:
                found += own_plumbing(source, has_cachetools=file.parts[0] not in _CLIENT_PACKAGES)
        if file.parts[0] in _CALLERS and not _MAY_USE_STUBS.match(file.as_posix()):
            found += raw_stubs(source)
        for number, advice in found:
            print(f"{file}:{number}: {advice}")
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
