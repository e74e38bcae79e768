"""Log output, as human-readable text ("console") or as one JSON object per line ("json")."""

import faulthandler
import json
import logging
import sys
from datetime import UTC, datetime
from typing import Final, Literal

from prism_contract.limits import MIB
from prism_daemon_base import caller
from prism_daemon_base.cancellation import is_end_of_call
from prism_daemon_base.log_writer import FileWriter, StreamWriter

Format = Literal["console", "json"]
LEVELS: Final = ("debug", "info", "warning", "error")
#: Attributes that every log record has. All others were given by `extra`.
_STANDARD: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}
#: The size at which --log-file is rotated.
_FILE_BYTES: Final = 10 * MIB


class _Console(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        time = datetime.fromtimestamp(record.created).astimezone().isoformat(" ", "milliseconds")
        line = f"{time} {record.levelname:<7} {record.name}: {record.getMessage()}"
        extra = " ".join(f"{key}={value}" for key, value in _extra_fields(record).items())
        line = f"{line} {extra}" if extra else line
        return f"{line}\n{self.formatException(record.exc_info)}" if record.exc_info else line


class _Json(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        fields: dict[str, object] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="microseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **_extra_fields(record),
        }
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        return json.dumps(fields, default=str, ensure_ascii=False)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Return False for errors that gRPC logs although a call was only cancelled or ended."""
    return not (record.exc_info and is_end_of_call(record.exc_info[1]))


def _extra_fields(record: logging.LogRecord) -> dict[str, object]:
    fields = {key: value for key, value in vars(record).items() if key not in _STANDARD}
    if request_id := caller.request_id.get():
        fields.setdefault("request_id", request_id)
    return fields


def configure(level: str, log_format: Format, file: str | None) -> None:
    """Configure the root logger. From now on, neither it nor standard error blocks its caller.

    Call `start` as soon as the process may have threads.

    Args:
        level: Least severe level to log; one of `LEVELS`.
        log_format: "console" or "json".
        file: File to write to instead of standard error. It is rotated at 10 MiB, and three old
            files are kept.

    Raises:
        StartupError: The file cannot be written.
    """
    if not faulthandler.is_enabled():
        faulthandler.enable(2)  # otherwise a crash in native code leaves nothing on standard error
    # If standard error was closed, its descriptor will belong to another file.
    if sys.stderr is not None and sys.stderr is sys.__stderr__:
        sys.stderr = StreamWriter("log", 2)  # also for warnings and uncaught exceptions
    handler: logging.Handler = logging.StreamHandler(sys.stderr)
    if file:
        writer = FileWriter("log", file, rotate_bytes=_FILE_BYTES)
        handler = logging.StreamHandler(writer)
    handler.setFormatter(_Json() if log_format == "json" else _Console())
    logging.getLogger("grpc._cython.cygrpc").addFilter(_is_worth_logging)
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())


def start() -> None:
    """Start the threads that write queued lines."""
    streams = (getattr(it, "stream", None) for it in logging.getLogger().handlers)
    for stream in (sys.stderr, *streams):
        if isinstance(stream, StreamWriter | FileWriter):
            stream.start()
