"""The entry point of `prismctl`."""

import gc
import importlib.util
import io
import os
import select
import signal
import sys
from contextlib import suppress
from typing import Any, Final, NoReturn

from prism_daemon_base import installation

#: Number of allocations between two runs of the garbage collector. Python's default is 700.
_GC_THRESHOLD: Final = 100_000


def main() -> None:
    """Run `prismctl`."""
    # Until a command runs, there is nothing to clean up, and Python would print a traceback.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    _prepare_streams()
    if problem := installation.find_problem():
        sys.exit(f"prismctl: {problem}")
    # Imports create many long-lived objects. Garbage collection during the imports costs 10 ms.
    gc.set_threshold(_GC_THRESHOLD)
    # Protobuf imports its implementation in Python even if it uses that in C: 3 % of a command.
    _import_at_first_use("google.protobuf.internal", "python_message")
    from prism_cli.app import app
    from prism_cli.settings import COMPLETE_VARIABLE

    try:
        if COMPLETE_VARIABLE in os.environ:
            from prism_cli.shell_scripts import print_completions

            print_completions(app)
        app(prog_name="prismctl")
    except SystemExit as error:
        _exit(error.code)
    # Writing the help or the version has failed.
    except OSError as error:
        from prism_cli.terminal.errors import EXIT_FAILED, print_output_error

        print_output_error(error)
        _exit(EXIT_FAILED)


class WaitingInput(io.RawIOBase):
    """Waits for the data of a non-blocking descriptor, so that a pause does not look like EOF.

    The descriptor must stay non-blocking, because the parent process shares that flag.
    """

    def __init__(self, descriptor: int) -> None:
        self._file = io.FileIO(descriptor, closefd=False)

    def fileno(self) -> int:
        """Return the descriptor."""
        return self._file.fileno()

    def isatty(self) -> bool:
        """Return whether the input is a terminal."""
        return self._file.isatty()

    def readable(self) -> bool:
        """Return True."""
        return True

    def readinto(self, buffer: Any) -> int:
        """Wait for data or EOF, and return the number of bytes read."""
        select.select([self._file], [], [])
        return self._file.readinto(buffer) or 0


def _import_at_first_use(package: str, module: str) -> None:
    """Make `from PACKAGE import MODULE` run the module only when one of its names is used."""
    name = f"{package}.{module}"
    if name in sys.modules or not (spec := importlib.util.find_spec(name)) or not spec.loader:
        return
    spec.loader = importlib.util.LazyLoader(spec.loader)
    lazy = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(lazy)
    setattr(sys.modules[package], module, lazy)


def _prepare_streams() -> None:
    """Replace closed standard streams by /dev/null, and escape characters that cannot be encoded.

    If a standard stream stayed closed, a connection could get its file descriptor, and the output
    would be sent to the server. Standard error escapes characters by itself.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: SIM115
    if sys.platform != "win32" and not os.get_blocking(0):
        sys.stdin = io.TextIOWrapper(io.BufferedReader(WaitingInput(0)), sys.stdin.encoding)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def _exit(code: object) -> NoReturn:
    """End this process like `SystemExit(code)`, but without the shutdown of the interpreter.

    The shutdown can block forever while threads of gRPC run (grpc/grpc#40620). The commands have
    cleaned up already.
    """
    status = 0 if code is None else code if isinstance(code, int) else 1
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError):  # the other end of the pipe is closed
            stream.flush()
    os._exit(status)
