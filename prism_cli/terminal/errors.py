"""Writes errors as one line on standard error, with a hint, and sets the exit status."""

from __future__ import annotations

import os
import re
import signal
import sys
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import ClassVar, Final

import click
import typer

from prism_cli.settings import Settings
from prism_cli.signals import ENDING_SIGNALS
from prism_cli.terminal.hints import find_hint, flag_of, with_flag
from prism_contract.errors import InvalidArgumentError, PrismError
from prism_contract.escaping import escape_controls

#: The exit status for an error that has no status of its own.
EXIT_FAILED: Final = 1
#: The exit status for an invalid command line or argument.
EXIT_USAGE: Final = 2
#: The exit status after Ctrl-C: 128 plus SIGINT, as in shells.
EXIT_INTERRUPTED: Final = 130
EXIT_BROKEN_PIPE: Final = 141  # 128 + SIGPIPE, as for other programs

#: The number of errors that are listed one by one.
_LISTED_MAX: Final = 100


class CliError(PrismError):
    """An error that prismctl detects itself, without a server."""

    reason = "FAILED"


class SignalExitError(Exception):
    """A signal ends prismctl. Raised by the signal handler, so that commands can clean up.

    Attributes:
        exit_status: The exit status of prismctl.
        latest: The last SignalExitError that was raised during this command.
    """

    latest: ClassVar[SignalExitError | None] = None

    def __init__(self, signal_number: int) -> None:
        super().__init__(signal_number)
        self.exit_status = 128 + signal_number
        SignalExitError.latest = self


@contextmanager
def exit_on_error(settings: Settings, failed: int | None = None) -> Iterator[None]:
    """Run a command. If it fails, print the error and raise typer.Exit with the exit status.

    `failed` is the exit status after any error; None means that it depends on the error.
    """
    try:
        with raise_on_signals():
            yield
        sys.stdout.flush()
    except PrismError as error:
        print_error(error, settings)
        raise typer.Exit(failed or exit_status([error])) from None
    except KeyboardInterrupt:
        sys.unraisablehook = _ignore_unraisable
        raise typer.Exit(EXIT_INTERRUPTED) from None
    except SignalExitError as error:
        sys.unraisablehook = _ignore_unraisable
        raise typer.Exit(error.exit_status) from None
    except UnicodeEncodeError:
        raise click.UsageError("The command line has bytes that are not UTF-8.") from None
    except BrokenPipeError:
        discard_stdout()
        raise typer.Exit(EXIT_BROKEN_PIPE) from None
    except OSError as error:
        print_output_error(error)
        raise typer.Exit(failed or EXIT_FAILED) from None


def exit_status(errors: Iterable[PrismError]) -> int:
    """Return 2 if all errors are invalid values, found by client or server; otherwise 1."""
    # Errors of files and archives are about what is in a sandbox, and not about the command line.
    is_usage = all(
        isinstance(error, InvalidArgumentError)
        and not error.reason.startswith(("FILE_", "INVALID_ARCHIVE"))
        for error in errors
    )
    return EXIT_USAGE if is_usage else EXIT_FAILED


def fail_if_any(settings: Settings, failures: Sequence[tuple[str, PrismError]]) -> None:
    """If there are failures, print each with its subject, and raise typer.Exit."""
    if failures:
        sys.stdout.flush()
        print_failures(settings, failures)
        raise typer.Exit(exit_status(error for _, error in failures))


@contextmanager
def raise_on_signals() -> Iterator[None]:
    """Raise an error in the main thread when a signal arrives.

    This is SignalExitError for SIGTERM and SIGHUP, and KeyboardInterrupt for Ctrl-C.
    """
    if threading.current_thread() is not threading.main_thread():
        yield  # Python allows signal handlers only in the main thread
        return

    def raise_exit(number: int, _frame: FrameType | None) -> None:
        raise SignalExitError(number)

    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:  # see prism_cli/main.py
        signal.signal(signal.SIGINT, signal.default_int_handler)
    SignalExitError.latest = None
    old_handlers = {number: signal.getsignal(number) for number in ENDING_SIGNALS}
    for number, handler in old_handlers.items():
        if handler is not signal.SIG_IGN:  # so that nohup works
            signal.signal(number, raise_exit)
    try:
        yield
    except typer.Exit:
        raise
    except Exception:
        # If a signal interrupts a library, for example while it releases a lock, the library may
        # raise an error of its own.
        if SignalExitError.latest is not None:
            raise SignalExitError.latest from None
        raise
    finally:
        for number, handler in old_handlers.items():
            signal.signal(number, handler)


def _ignore_unraisable(_: object) -> None:
    """Print nothing about exceptions that Python cannot raise.

    If a signal interrupts gRPC while it creates a call, the incomplete object raises when it is
    freed.
    """


def discard_stdout() -> None:
    """Redirect standard output to /dev/null, so that flushing it at exit cannot fail."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, sys.stdout.fileno())
    os.close(null)


def print_output_error(error: OSError) -> None:
    """Print why standard output, or the file in the error, could not be written."""
    print_message(f"{error.filename or 'standard output'}: {error.strerror or error}")


def print_message(line: str) -> None:
    """Write one line to standard error, with `prismctl: ` before it."""
    try:
        sys.stderr.write(f"prismctl: {printable(line)}\n")
        sys.stderr.flush()
    except OSError:
        pass  # the other end of the pipe is closed


def print_text(text: str) -> None:
    """Write lines to standard error, with control characters escaped."""
    sys.stderr.write(escape_controls(text, "\t\n"))
    sys.stderr.flush()


def print_build_output(text: str) -> None:
    """Write a part of a build's output to standard error, as plain text.

    A carriage return is kept for progress bars. It cannot reach an earlier line.
    """
    sys.stderr.write(escape_controls(without_colors(text), "\t\n\r"))
    sys.stderr.flush()


def without_colors(text: str) -> str:
    """Return the output of a program without its colors, whose escaped codes are hard to read."""
    return re.sub(r"\x1b\[[0-9;]*m", "", text)


def print_error(error: PrismError, settings: Settings, about: str = "") -> None:
    """Print an error in one line, and its details if --verbose was given.

    The line begins with `about`, such as the name of a sandbox, unless the message names it
    already.
    """
    line = format_error(error)
    is_named = f"'{about}'" in error.message or f"sandbox {about} " in error.message
    print_message(f"{about}: {line}" if about and not is_named else line)
    if settings.verbose:
        for detail in error_details(error):
            sys.stderr.write(f"  {printable(detail)}\n")


def print_failures(settings: Settings, failures: Sequence[tuple[str, PrismError]]) -> None:
    """Print a line for each of the first 100 failures, and only counts by reason for the rest.

    Each failure has what the error is about, such as a sandbox's name, and the error.
    """
    for about, error in failures[:_LISTED_MAX]:
        print_error(error, settings, about=about)
    rest = Counter(error.reason for _, error in failures[_LISTED_MAX:])
    for reason, count in rest.most_common():
        print_message(f"and {count} more: {reason}")


def printable(text: str) -> str:
    """Return a text in one line, with control characters escaped."""
    return escape_controls(text.strip().replace("\n", "; "))


def format_error(error: PrismError) -> str:
    """Return what is wrong and what to do, with the names of options instead of fields."""
    message = error.message or f"the server gave no message ({error.reason})"
    if error.field:
        # The SDK may have put its own name of the field into the message.
        message = getattr(error, "status", error).message or message
        return f"{flag_of(error.field)}: {message.removeprefix(f'{error.field}: ')}"
    if not error.reason.startswith("FILE_"):  # these begin with a path, which can look like a field
        message = with_flag(message, is_invalid=error.reason == InvalidArgumentError.reason)
    hint = find_hint(error, status_name(error))
    if not hint or hint in message:
        return message
    return f"{message.rstrip('.')}; {hint}"


def status_name(error: PrismError) -> str:
    """Return the name of the gRPC status; empty if the error is not from a server."""
    status_code = getattr(error, "status_code", None)
    return str(status_code.name) if status_code is not None else ""


def error_details(error: PrismError) -> list[str]:
    """Return the lines that --verbose adds."""
    lines = [f"reason: {error.reason}"]
    if code := status_name(error):
        lines.append(f"status: {code}")
    if error.field:
        lines.append(f"field: {error.field}")
    lines += [f"{key}: {value}" for key, value in sorted(error.metadata.items())]
    if error.retry_after_s is not None:
        lines.append(f"retry after: {error.retry_after_s:g} s")
    lines += list(getattr(error, "__notes__", ()))
    return lines
