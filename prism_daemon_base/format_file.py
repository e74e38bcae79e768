"""The file `format` of a data directory, which keeps older releases away from newer data."""

from pathlib import Path
from typing import Final

from prism_contract.data_format import DATA_FORMAT, format_problem
from prism_contract.errors import StartupError
from prism_contract.numerals import is_integer, parse_integer
from prism_daemon_base.files import write_atomically

_NAME: Final = "format"


def check_format(directory: Path, known: int = DATA_FORMAT) -> int:
    """Return the format of a data directory; 0 if it has no number. Changes nothing.

    Raises:
        StartupError: The format is newer than `known`, or the file cannot be read.
    """
    path = directory / _NAME
    try:
        text = path.read_text(encoding="ascii", errors="replace").strip()
    except (FileNotFoundError, NotADirectoryError):
        return 0
    except OSError as error:
        raise StartupError(f"--data-dir: {directory}: {error.strerror}") from None
    if not is_integer(text):
        raise StartupError(f"--data-dir: {path} is damaged: it must have the number of a format")
    found = parse_integer(text)
    if problem := format_problem(found, known):
        raise StartupError(f"--data-dir: {directory} {problem}")
    return found


def write_format(directory: Path, number: int) -> None:
    """Store the format of a locked data directory. Blocking. Raises an OSError."""
    write_atomically(directory / _NAME, b"%d\n" % number, durable=True)
