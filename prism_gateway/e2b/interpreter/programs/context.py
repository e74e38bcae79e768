"""Runs code for the code interpreter, in a process of its own that keeps the variables.

`server.py` starts it, and describes the protocol. If the image has a Jupyter kernel for the
language, the kernel runs the code. Without one, Python and bash have simple replacements.
"""

import ast
import base64
import contextlib
import json
import linecache
import os
import re
import signal
import subprocess
import sys
import tempfile
import textwrap
import traceback
import types

#: Marks the end of an execution in stdout and stderr. It must be equal to MARK in server.py.
MARK = b"\0prism-end\0"
SHELL_LINE = re.compile(r"^([ \t]*)!(.*)$")
#: Runs a cell of shell code. The arguments are the state file, with the variables, functions and
#: directory of the last cell, and environment variables that only this cell has. The code is in a
#: file, because an argument is limited to 128 KiB. `source` prints an error for each variable that
#: only bash itself can set. The state file is replaced atomically, because a shell that is slow
#: after an interruption is killed. It begins with `cd`, which changes OLDPWD, and with the option
#: `extglob`, without which bash cannot parse some functions.
SHELL = r"""
source "$0" 2>/dev/null
__own=("${@%%=*}")
__hidden=
[ $# = 0 ] || __hidden=$(declare -p "${__own[@]}" 2>/dev/null)
for __each; do export "$__each"; done
trap 'unset "${__own[@]}"; eval "$__hidden"; unset __each __hidden
{ printf "cd %q\n" "$PWD"; shopt -p extglob; declare -p; declare -f; } >"$0.$$" &&
command -p mv -f "$0.$$" "$0"' EXIT
shift $#
eval "$(<"$0.code")"
"""


def parse_cell(code, name):
    """Return the syntax tree of a cell. A statement that begins with "!" is a shell command."""
    # `dedent` also changes blank lines in strings, so use it only for indented cells.
    if not re.search(r"^\S", code, re.MULTILINE):
        code = textwrap.dedent(code)
    lines = code.split("\n")
    while True:
        try:
            return compile("\n".join(lines), name, "exec", ast.PyCF_ONLY_AST)
        except SyntaxError as error:
            # Only the parser can tell a command from a line of a string.
            index = min(error.lineno or 1, len(lines)) - 1
            found = SHELL_LINE.match(lines[index].rstrip("\r"))
            if not found:
                raise
            lines[index] = f"{found[1]}__shell__({found[2]!r})"


class PythonRunner:
    """Runs Python code without a kernel."""

    def __init__(self, send):
        self.send = send
        self.count = 0
        # `pickle` and `multiprocessing` look up the classes and functions of cells in this module.
        sys.modules["__main__"] = types.ModuleType("__main__")
        self.variables = vars(sys.modules["__main__"])
        self.variables["__builtins__"] = __builtins__
        self.variables["__shell__"] = lambda command: subprocess.run(command, shell=True) and None

    def run(self, code, environment):
        """Run code. The value of a last expression is the result."""
        before = dict(os.environ)
        os.environ.update(environment)
        try:
            self.run_cell(code)
        finally:
            for name in environment:
                os.environ.pop(name, None)
                if name in before:
                    os.environ[name] = before[name]

    def run_cell(self, code):
        """Run code in this environment."""
        self.count += 1
        name = f"<cell {self.count}>"
        linecache.cache[name] = (len(code), None, code.splitlines(True), name)
        try:
            tree = parse_cell(code, name)
            last = None
            if tree.body and isinstance(tree.body[-1], ast.Expr):
                last = ast.Expression(tree.body.pop().value)
            exec(compile(tree, name, "exec"), self.variables)
            value = None if last is None else eval(compile(last, name, "eval"), self.variables)
            if value is not None:
                self.variables["_"] = value
                text = value if isinstance(value, str) else repr(value)
                self.send({"type": "result", "text": text, "is_main_result": True})
        except BaseException as error:
            kind = type(error)
            trace = error.__traceback__
            while trace is not None and trace.tb_frame.f_code.co_filename == __file__:
                trace = trace.tb_next
            text = "".join(traceback.format_exception(kind, error, trace))
            message = "<exception str() failed>"
            with contextlib.suppress(Exception):
                message = str(error)
            self.send({"type": "error", "name": kind.__name__, "value": message, "traceback": text})


class BashRunner:
    """Runs shell code. Each cell has its own shell, which begins with the variables of the last."""

    def __init__(self, send):
        self.send = send
        self.count = 0
        self.state = os.path.join(tempfile.mkdtemp(prefix="shell-"), "state")

    def run(self, code, environment):
        """Run code with bash."""
        self.count += 1
        assignments = ["{}={}".format(*pair) for pair in environment.items()]
        os.makedirs(os.path.dirname(self.state), exist_ok=True)  # a cell may have emptied /tmp
        with open(f"{self.state}.code", "w", encoding="utf-8") as file:
            file.write(code)
        command = ["bash", "-c", SHELL, self.state, *assignments]
        status = subprocess.call(command, stdin=subprocess.DEVNULL)
        if status:
            value = f"exit status {status}"
            self.send({"type": "error", "name": "ExitStatus", "value": value, "traceback": value})


def make_runner(language, send):
    """Return the runner for a language.

    Raises:
        LookupError: The image cannot run this language.
    """
    if language == "bash":
        return BashRunner(send)
    try:
        from kernel import KernelRunner

        return KernelRunner(language, send)
    except (ImportError, LookupError) as error:
        if language == "python":
            return PythonRunner(send)
        text = f"{language} needs its Jupyter kernel and ipykernel, which the image does not have"
        raise LookupError(text) from error


def run_context(language, request_pipe, result_pipe):
    """Run the code that the server sends, until the server closes the pipe."""
    requests = os.fdopen(request_pipe, "r")
    results = os.fdopen(result_pipe, "w")
    for pipe in (requests, results):
        os.set_inheritable(pipe.fileno(), False)
    sys.stdout.reconfigure(line_buffering=True)
    # The marks must reach the server even if a cell redirects its output.
    outputs = (os.dup(1), os.dup(2))

    def send(message):
        json.dump(message, results, default=str)
        results.write("\n")
        results.flush()

    try:
        runner = make_runner(language, send)
    except LookupError as error:
        send({"type": "refused", "text": str(error)})
        return
    sys.argv = [""]
    sys.path[0] = ""
    send({"type": "ready"})
    while True:
        # An interruption between two executions has nothing to interrupt.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        line = requests.readline()
        if not line:
            return
        code, *words = [base64.b64decode(word).decode() for word in line.rstrip("\n").split(" ")]
        try:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            runner.run(code, dict(zip(words[::2], words[1::2])))
        except KeyboardInterrupt:
            pass
        finally:
            signal.signal(signal.SIGINT, signal.SIG_IGN)
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):
                stream.flush()
        for descriptor in outputs:
            os.write(descriptor, MARK)
        send({"type": "number_of_executions", "execution_count": runner.count})


if __name__ == "__main__":
    run_context(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
