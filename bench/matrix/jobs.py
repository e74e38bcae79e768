"""The jobs of the matrix. Each prepares its input, does the timed work, and checks the result."""

import contextlib
import hashlib
import itertools
import os
import random
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, ClassVar, Final

from bench.matrix.sides import CLIENTS, Bare, Place, Sdk, Side, program
from tests.rigs.ports import free_port

_MIB: Final = 1 << 20
#: The last size is a file of 256 MiB.
_BYTES: Final = (1000, 256 * _MIB // 10, 256 * _MIB)
#: Makes the same files in each place. The arguments are their number and their size.
_MAKE_TREE: Final = """
import os, random, sys
count, size = map(int, sys.argv[1:])
for number in range(count):
    os.makedirs(f"tree/{number // 50}", exist_ok=True)
    with open(f"tree/{number // 50}/{number}", "wb") as file:
        file.write(random.Random(number).randbytes(size))
"""
#: Sends as many zeros as each client asks for. It prints a line when it listens.
SERVER: Final = """
import socket, sys, threading
def serve(connection):
    with connection, connection.makefile("rb") as request:
        connection.sendall(bytes(int(request.readline() or 0)))
server = socket.create_server(("127.0.0.1", int(sys.argv[1])), backlog=128)
print("listening", flush=True)
while True:
    threading.Thread(target=serve, args=(server.accept()[0],)).start()
"""


def _digest(data: bytes) -> str:
    return hashlib.md5(data).hexdigest()


def _tree_digest(place: Place, path: str | Path) -> str:
    listing = "find . -type f | LC_ALL=C sort | xargs md5sum"
    return place.shell(f"cd {shlex.quote(str(path))}; {listing} | md5sum")


class Job:
    """A job with one size of input, for the sides that can do it."""

    name: ClassVar[str]
    #: The method that a side needs.
    method: ClassVar[str]
    #: A small input, a usual one, and ten times that.
    sizes: ClassVar[tuple[int, ...]] = (1,)
    unit: ClassVar[str] = ""
    #: Whether many clients also do the small job at once.
    is_concurrent: ClassVar[bool] = True

    def __init__(self, size: int, sides: Sequence[Side]) -> None:
        """`sides` begins with the SDK and the bare mechanism, which also prepare inputs."""
        sdk, bare = sides[:2]
        assert isinstance(sdk, Sdk)
        assert isinstance(bare, Bare)
        self.size = size
        self.sides = [each for each in sides if hasattr(each, self.method)]
        self.sdk = sdk
        self.local = bare.place
        self.places = {self.local, *(each.place for each in self.sides)}
        self._numbers = itertools.count()

    @contextlib.contextmanager
    def prepared(self) -> Iterator[None]:
        """Keep the inputs until the block ends."""
        with contextlib.ExitStack() as stack:
            for place in self.places:
                place.shell(":")
                stack.callback(place.shell, "rm -rf ./*")
            self.prepare(stack)
            yield

    def prepare(self, stack: contextlib.ExitStack) -> None:
        """Make the inputs."""

    def do(self, side: Any, path: str) -> Any:
        """Do the timed work. `path` is an unused path in the side's place."""
        raise NotImplementedError

    def check(self, side: Side, path: str, result: Any) -> None:
        """Raise an AssertionError if the result is wrong, and remove what the work has made."""
        assert result == b"ok\n", result

    def time_s(self, side: Side, count: int = 1) -> float:
        """Return the time for doing the job `count` times, with up to CLIENTS at once."""
        paths = [f"{side.place.root}/out{next(self._numbers)}" for _ in range(count)]
        began_s = time.perf_counter()
        if count == 1:
            results = [self.do(side, paths[0])]
        else:
            with ThreadPoolExecutor(CLIENTS) as pool:
                results = list(pool.map(lambda path: self.do(side, path), paths))
        took_s = time.perf_counter() - began_s
        for path, result in zip(paths, results, strict=True):
            self.check(side, path, result)
        return took_s


# ── commands ──


class Life(Job):
    name = method = "life"

    def do(self, side: Any, path: str) -> bytes:
        return side.life()


class Exec(Job):
    name = "exec"
    method = "run"

    def do(self, side: Any, path: str) -> bytes:
        return side.run(["echo", "ok"])


class Session(Job):
    name = method = "session"

    def do(self, side: Any, path: str) -> bytes:
        return side.session("echo ok")


class Lines(Job):
    name = method = unit = "lines"
    sizes = (10, 20_000, 200_000)

    def do(self, side: Any, path: str) -> int:
        return side.lines(["python3", "-u", "-c", f"for i in range({self.size}): print(i)"])

    def check(self, side: Side, path: str, result: Any) -> None:
        assert result == self.size, result


# ── bytes ──


class Write(Job):
    name = method = "write"
    sizes = _BYTES
    unit = "bytes"

    def prepare(self, stack: contextlib.ExitStack) -> None:
        self.data = os.urandom(self.size)
        self.digest = _digest(self.data)

    def do(self, side: Any, path: str) -> Any:
        return side.write(path, self.data)

    def check(self, side: Side, path: str, result: Any) -> None:
        assert side.place.shell(f"md5sum {path}; rm {path}").startswith(self.digest)


class Stdin(Write):
    name = "stdin"
    method = "feed"

    def do(self, side: Any, path: str) -> Any:
        return side.feed(["sh", "-c", 'cat >"$0"', path], self.data)


class Read(Job):
    name = method = "read"
    sizes = _BYTES
    unit = "bytes"

    def prepare(self, stack: contextlib.ExitStack) -> None:
        script = f"head -c {self.size} /dev/urandom | tee data | md5sum"
        self.digests = {place: place.shell(script).split()[0] for place in self.places}

    def do(self, side: Any, path: str) -> bytes:
        return side.read(f"{side.place.root}/data")

    def check(self, side: Side, path: str, result: Any) -> None:
        assert _digest(result) == self.digests[side.place]


class Forward(Job):
    name = "forward"
    method = "fetch"
    sizes = _BYTES
    unit = "bytes"

    def prepare(self, stack: contextlib.ExitStack) -> None:
        self.port = free_port()
        arguments = ("-c", SERVER, str(self.port))
        inside = self.sdk.sandbox.start_exec(["python3", *arguments])
        stack.callback(inside.kill)
        lines = inside.lines()
        stack.callback(lines.close)
        assert next(lines) == "listening"
        outside = subprocess.Popen([sys.executable, *arguments], stdout=subprocess.PIPE)
        stack.enter_context(outside)
        stack.callback(outside.kill)
        outside.stdout.readline()
        for side in self.sides:
            side.fetch(self.port, 1)  # opens the forward

    def do(self, side: Any, path: str) -> bytes:
        return side.fetch(self.port, self.size)

    def check(self, side: Side, path: str, result: Any) -> None:
        assert result == bytes(self.size), len(result)


# ── trees ──


class CopyIn(Job):
    name = "copy-in"
    method = "copy_in"
    sizes = (10, 2000, 20_000)
    unit = "files"
    is_concurrent = False
    file_bytes: ClassVar[int] = 4000

    def make_tree(self, place: Place) -> None:
        place.shell(shlex.join(["python3", "-c", _MAKE_TREE, str(self.size), str(self.file_bytes)]))

    def prepare(self, stack: contextlib.ExitStack) -> None:
        self.make_tree(self.local)
        self.tree = Path(self.local.root, "tree")
        self.digest = _tree_digest(self.local, self.tree)

    def do(self, side: Any, path: str) -> Any:
        return side.copy_in(self.tree, path)

    def check(self, side: Side, path: str, result: Any) -> None:
        assert _tree_digest(side.place, path) == self.digest
        side.place.shell(f"rm -r {path}")


class CopyOut(CopyIn):
    name = "copy-out"
    method = "copy_out"

    def prepare(self, stack: contextlib.ExitStack) -> None:
        super().prepare(stack)
        for place in self.places - {self.local}:
            self.make_tree(place)

    def do(self, side: Any, path: str) -> Path:
        target = Path(self.local.root, Path(path).name)
        side.copy_out(f"{side.place.root}/tree", target)
        return target

    def check(self, side: Side, path: str, result: Any) -> None:
        assert _tree_digest(self.local, result) == self.digest
        shutil.rmtree(result)


class WriteMany(CopyIn):
    name = "write-many"
    method = "write_many"
    sizes = (10, 100, 1000)
    file_bytes = 1000

    def prepare(self, stack: contextlib.ExitStack) -> None:
        super().prepare(stack)
        paths = self.tree.glob("*/*")
        self.files = {str(it.relative_to(self.tree)): it.read_bytes() for it in paths}

    def do(self, side: Any, path: str) -> None:
        side.write_many(path, self.files)


class WriteOver(WriteMany):
    """The files exist already, as when an agent syncs its project a second time."""

    name = "write-over"

    def prepare(self, stack: contextlib.ExitStack) -> None:
        super().prepare(stack)
        for side in self.sides:
            side.write_many(f"{side.place.root}/old-{side.name}", self.files)
            self._spoil(side)

    def _spoil(self, side: Side) -> None:
        side.place.shell(f"for it in old-{side.name}/*/*; do echo >>$it; done")

    def do(self, side: Any, path: str) -> None:
        old = f"{side.place.root}/old-{side.name}"
        if isinstance(side, Bare):  # its method needs a new directory
            program("sh", "-ec", 'tar -cC "$0" . | tar -xC "$1"', self.tree, old)
        else:
            side.write_many(old, self.files)

    def check(self, side: Side, path: str, result: Any) -> None:
        assert _tree_digest(side.place, f"old-{side.name}") == self.digest
        self._spoil(side)


class List(Job):
    name = "list"
    method = "count"
    sizes = (10, 2000, 20_000)
    unit = "files"

    def prepare(self, stack: contextlib.ExitStack) -> None:
        for place in self.places:
            place.shell(f"mkdir flat; cd flat; seq {self.size} | xargs touch")

    def do(self, side: Any, path: str) -> int:
        return side.count(f"{side.place.root}/flat")

    def check(self, side: Side, path: str, result: Any) -> None:
        assert result == self.size, result


# ── snapshots ──


class Patch(Job):
    """There are as many rules as files, and they ignore every second file."""

    name = method = "patch"
    sizes = (30, 300, 3000)
    unit = "rules"
    is_concurrent = False

    def prepare(self, stack: contextlib.ExitStack) -> None:
        for place in self.places:
            place.shell(
                "mkdir -p repo/src repo/.git; cd repo; echo 'ref: refs/heads/main' >.git/HEAD; "
                r"(printf 'DIRC\0\0\0\2'; head -c 24 /dev/zero) >.git/index; "
                f"seq -f '**/f%g' 2 2 {2 * self.size} >.gitignore; "
                f"for each in $(seq {self.size}); do echo $each >src/f$each; done"
            )

    def do(self, side: Any, path: str) -> str:
        return side.patch(f"{side.place.root}/repo")

    def check(self, side: Side, path: str, result: Any) -> None:
        assert result.count("\n+++ b/src/") == (self.size + 1) // 2, result[:500]


class Fork(Read):
    name = method = "fork"
    sizes = (1000, 10 * _MIB, 100 * _MIB)
    is_concurrent = False

    def do(self, side: Any, path: str) -> bytes:
        return side.fork(f"{side.place.root}/data")

    def check(self, side: Side, path: str, result: Any) -> None:
        assert result.decode().startswith(self.digests[side.place]), result


class Snapshot(Job):
    """A snapshot and its removal, while the node stores others."""

    name = method = "snapshot"
    sizes = (1, 60, 600)
    unit = "others"
    is_concurrent = False

    def prepare(self, stack: contextlib.ExitStack) -> None:
        self.stored = []
        for _ in range(self.size):
            self.stored.append(self.sdk.sandbox.snapshot())
            stack.callback(self.sdk.prism.snapshots.delete, self.stored[-1])

    def do(self, side: Any, path: str) -> None:
        side.snapshot()

    def check(self, side: Side, path: str, result: Any) -> None:
        assert random.choice(self.stored).files.exists(self.sdk.place.root)


JOBS: Final = (
    Life, Exec, Session, Lines, Write, Stdin, Read, Forward,
    CopyIn, CopyOut, WriteMany, WriteOver, List, Patch, Fork, Snapshot,
)  # fmt: skip
