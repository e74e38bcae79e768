"""Measures which statements of Prism the tests run, in all processes: `make coverage`.

    python -m tests.measure_coverage make test chaos    # runs a command, and adds to the result
    python -m tests.measure_coverage                    # only prints the result

coverage.py writes its data when a process ends. But tests kill daemons, and workers can open no
files. Its tracing also makes daemons miss their deadlines. So this program compiles the modules
into `__pycache__` with one more statement in each basic block, which sets a byte in a file that all
processes map. Only the bodies of functions count. A change of the source starts a new result.
"""

import ast
import hashlib
import importlib.util
import marshal
import os
import struct
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

_ROOT = Path(__file__).parent.parent
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
#: The module `mmap` would keep a descriptor open, which confined processes must not have.
_MAP_THE_FILE = """
def __hits__():
    import ctypes, io, mmap, sys
    if not hasattr(sys, "prism_hits"):
        try:
            with io.open({path!r}, "r+b") as file:
                size, call = file.seek(0, io.SEEK_END), ctypes.CDLL(None).mmap
                call.argtypes = [ctypes.c_long] * 6
                call.restype = ctypes.POINTER(ctypes.c_ubyte * size)
                mapped = call(0, size, mmap.PROT_WRITE, mmap.MAP_SHARED, file.fileno(), 0)
            sys.prism_hits = memoryview(mapped.contents).cast("B")
        except OSError:
            sys.prism_hits = {{}}
    return sys.prism_hits
__hits__ = __hits__()
"""


@dataclass
class Block:
    """Statements that run together. `function` is set for the first block of a function."""

    path: Path
    line: int
    function: str | None
    statements: int = 0


def _does_nothing(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def _instrument(node: ast.AST, path: Path, blocks: list[Block], *, counts: bool = False) -> None:
    counts = counts or isinstance(node, _FUNCTIONS)
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):
            _instrument(child, path, blocks, counts=counts)
    function = node.name if isinstance(node, _FUNCTIONS) else None
    for field in ("body", "orelse", "finalbody"):
        if not counts or not hasattr(node, field):
            continue
        body = []
        begins_block = True
        for statement in getattr(node, field):
            if not _does_nothing(statement):
                if begins_block:
                    mark = ast.parse(f"__hits__[{len(blocks)}] = 1").body[0]
                    body.append(ast.increment_lineno(mark, statement.lineno - 1))
                    blocks.append(Block(path, statement.lineno, function))
                    function = None
                blocks[-1].statements += 1
                begins_block = hasattr(statement, "body") or isinstance(statement, ast.Match)
            body.append(statement)
        setattr(node, field, body)


def _compile(path: Path, tree: ast.Module, hits: Path) -> Path:
    """Write the cached form of a module (PEP 552), and return its path."""
    head = sum(_does_nothing(s) or getattr(s, "module", "") == "__future__" for s in tree.body[:2])
    tree.body[head:head] = ast.parse(_MAP_THE_FILE.format(path=str(hits))).body
    status = path.stat()
    header = struct.pack("<III", 0, int(status.st_mtime), status.st_size)
    code = marshal.dumps(compile(tree, path, "exec"))
    cached = Path(importlib.util.cache_from_source(str(path)))
    cached.parent.mkdir(exist_ok=True)
    cached.write_bytes(importlib.util.MAGIC_NUMBER + header + code)
    return cached


def _report(blocks: list[Block], hits: bytes, listing: Path) -> None:
    total = Counter[str]()
    run = Counter[str]()
    missed = []
    for block, hit in zip(blocks, hits, strict=True):
        for name in (block.path.parts[0], "total"):
            total[name] += block.statements
            if hit:
                run[name] += block.statements
        if not hit:
            missed.append(
                (block.path, block.line, f" {block.function}()" if block.function else "")
            )
    for name in sorted(total):
        print(f"{name:20}{run[name]:8,} of {total[name]:6,}{run[name] / total[name]:8.1%}")
    listing.write_text("".join(f"{path}:{line}{name}\n" for path, line, name in sorted(missed)))
    print(f"The blocks and functions that have not run: {listing}")


def measure(root: Path, command: list[str]) -> int:
    """Run a command with the packages below `root`, print the result, and return its exit code."""
    paths = [p for p in sorted(root.glob("prism_*/**/*.py")) if "node_modules" not in p.parts]
    trees = {path: ast.parse(path.read_bytes()) for path in paths}
    blocks: list[Block] = []
    for path, tree in trees.items():
        _instrument(tree, path.relative_to(root), blocks)
    version = hashlib.sha256(b"".join(path.read_bytes() for path in paths)).hexdigest()[:12]
    hits = root / "build" / "coverage" / f"{version}.hits"
    hits.parent.mkdir(parents=True, exist_ok=True)
    hits.touch()
    hits.chmod(0o666)  # Some daemons of the tests run as other users.
    os.truncate(hits, len(blocks))
    cached = [_compile(path, tree, hits) for path, tree in trees.items() if command]
    try:
        return subprocess.run(command, cwd=root, check=False).returncode if command else 0
    finally:
        for path in cached:
            path.unlink(missing_ok=True)
        _report(blocks, hits.read_bytes(), hits.with_name("missed.txt"))


if __name__ == "__main__":
    sys.exit(measure(_ROOT, sys.argv[1:]))
