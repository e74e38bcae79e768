"""The program that runs an agent's code in the sandbox, and keeps its variables between calls.

It uses only the standard library, and works with Python 3.8 and later.

Each line of standard input is a JSON object with the `code` to run and an `end` marker. The output
of the code goes to standard error, followed by the marker. Standard output then gets a JSON object:
the `text` and perhaps the `image` of the last expression, or the `error` with its `message` and
`traceback`.
"""

from __future__ import annotations

import ast
import base64
import io
import json
import linecache
import os
import signal
import sys
import traceback
import types
from contextlib import suppress


class Interpreter:
    """Runs pieces of code in one namespace."""

    def __init__(self) -> None:
        self._module = types.ModuleType("__main__")
        self._count = 0
        self._pid = os.getpid()
        sys.modules["__main__"] = self._module  # for pickle, and for classes that code defines
        signal.signal(signal.SIGINT, signal.SIG_IGN)

    @property
    def is_fork(self) -> bool:
        """Whether this is a child process that the code has forked. It ends with that code."""
        return os.getpid() != self._pid

    def run(self, code: str) -> dict[str, str | None]:
        """Run a piece of code, and return its result as the module's docstring describes it."""
        self._count += 1
        try:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            return _describe(self._execute(code, f"<code {self._count}>"))
        except BaseException as error:  # code may also exit, or be interrupted
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            if self.is_fork:
                raise
            return _describe_error(error)
        finally:
            signal.signal(signal.SIGINT, signal.SIG_IGN)

    def _execute(self, code: str, name: str) -> object:
        """Run a piece of code, and return the value of its last line if it is an expression."""
        lines = io.StringIO(code, newline=None).readlines()  # `splitlines` also splits at U+2028
        linecache.cache[name] = (len(code), None, lines, name)  # for tracebacks
        tree = ast.parse(code, name)
        last = tree.body[-1] if tree.body else None
        if isinstance(last, ast.Expr):
            tree.body.pop()
        # The code must not inherit this module's `from __future__ import annotations`.
        exec(compile(tree, name, "exec", dont_inherit=True), self._module.__dict__)  # noqa: S102
        if isinstance(last, ast.Expr):
            expression = compile(ast.Expression(last.value), name, "eval")
            return eval(expression, self._module.__dict__)  # noqa: S307
        return None


def _describe(value: object) -> dict[str, str | None]:
    if value is None:
        return {}
    draw = getattr(type(value), "_repr_png_", None)
    image = draw(value) if draw is not None else None
    if isinstance(image, tuple):  # with metadata
        image = image[0]
    if isinstance(image, bytes):
        image = base64.b64encode(image).decode()
    return {"text": repr(value), "image": image if isinstance(image, str) else None}


def _describe_error(error: BaseException) -> dict[str, str | None]:
    place = error.__traceback__
    while place is not None and not place.tb_frame.f_code.co_filename.startswith("<code"):
        place = place.tb_next
    lines = [*traceback.format_tb(place), f"{type(error).__name__}\n"]
    with suppress(Exception):  # the code may have defined `__getattr__`
        lines = traceback.format_exception(type(error), error, place)
    message = ""
    with suppress(Exception):  # the code may have defined `__str__`
        message = str(error)
    return {"error": type(error).__name__, "message": message, "traceback": "".join(lines)}


def main() -> None:
    """Run code until standard input ends."""
    # Use duplicated descriptors, so that the code and its children cannot disturb the protocol.
    requests = os.fdopen(os.dup(0), encoding="utf-8")
    results = os.fdopen(os.dup(1), "w", encoding="utf-8")
    output = os.dup(2)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    interpreter = Interpreter()
    for line in requests:
        request = json.loads(line)
        result = interpreter.run(request["code"])
        if interpreter.is_fork:
            return
        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):  # the code may have replaced or closed it
                stream.flush()
        os.write(output, request["end"].encode())
        print(json.dumps(result), file=results, flush=True)


if __name__ == "__main__":
    main()
