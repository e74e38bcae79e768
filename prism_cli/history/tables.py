"""The tables of an export: their typed columns, and their files."""

import json
import tempfile
from collections.abc import Callable, Mapping
from datetime import UTC
from pathlib import Path
from typing import Any, Final, NamedTuple

from prism.history.v1 import history_pb2 as pb

from prism_cli.terminal.errors import CliError
from prism_client.aio.histories import command_of, kind_of
from prism_contract.limits import MIB

#: The JSON for one Parquet file. This limits the memory: DuckDB cannot make a row group smaller
#: than 2,048 rows, and each row can have 512 KiB of output.
_PART_BYTES: Final = 32 * MIB
_TEXTS: Final = "MAP(VARCHAR, VARCHAR)"


class Column(NamedTuple):
    """A column with its type in DuckDB. Without `read`, it is the field with the same name."""

    type: str
    read: Callable[[Any], object] | None = None


def _time(field: str) -> Column:
    def read(message: Any) -> str:
        return f"{getattr(message, field).ToDatetime(UTC):%Y-%m-%dT%H:%M:%S.%fZ}"

    return _if_set(field, "TIMESTAMPTZ", read)


def _if_set(field: str, kind: str, read: Callable[[Any], object]) -> Column:
    return Column(kind, lambda it: read(it) if it.HasField(field) else None)


def _usage(kind: str, read: Callable[[Any], object]) -> Column:
    return Column(kind, lambda it: read(it.exit.usage) if it.exit.HasField("usage") else None)


def _duration_s(step: pb.Step) -> float:
    return (step.end_time.ToNanoseconds() - step.start_time.ToNanoseconds()) / 1e9


#: A column that copies the string field of the same name.
_TEXT: Final = Column("VARCHAR")
#: A column that copies the integer field of the same name.
_INTEGER: Final = Column("BIGINT")
#: A column that copies the floating-point field of the same name.
_FLOAT: Final = Column("DOUBLE")
EPISODES: Final = {
    "sandbox_id": _TEXT,
    "sandbox_name": _TEXT,
    "task": Column("VARCHAR", lambda it: it.metadata.get("task", it.labels.get("task"))),
    "reward": Column("DOUBLE", lambda it: it.scores.get("reward")),
    "scores": Column("MAP(VARCHAR, DOUBLE)", lambda it: dict(sorted(it.scores.items()))),
    "metadata": Column(_TEXTS, lambda it: dict(sorted(it.metadata.items()))),
    "labels": Column(_TEXTS, lambda it: dict(sorted(it.labels.items()))),
    "image": _TEXT,
    "parent_id": _if_set("parent", "VARCHAR", lambda it: it.parent.sandbox_id),
    "parent_step": _if_set("parent", "BIGINT", lambda it: it.parent.step),
    "create_time": _time("create_time"),
    "update_time": _time("update_time"),
    "expire_time": _time("expire_time"),
    "duration_s": _FLOAT,
    "cpu_s": _FLOAT,
    "peak_memory_bytes": _INTEGER,
    "data_bytes": _INTEGER,
    "last_step": _INTEGER,
    "commands": _INTEGER,
    "failed_commands": _INTEGER,
    "turns": _INTEGER,
    "last_exit_code": _if_set("last_exit_code", "BIGINT", lambda it: it.last_exit_code),
    "gaps": _INTEGER,
    "recoveries": _INTEGER,
    "noticed_recoveries": _INTEGER,
    "resumed_recoveries": _INTEGER,
    "cluster_fault": _TEXT,
    "warning": _TEXT,
}
STEPS: Final = {
    "step": Column("BIGINT", lambda it: it.number),
    "kind": Column("VARCHAR", kind_of),
    "command": Column("VARCHAR", command_of),
    "argv": Column("VARCHAR[]", lambda it: [*it.argv]),
    "exec_id": _TEXT,
    "message": _TEXT,
    "start_time": _time("start_time"),
    "end_time": _time("end_time"),
    "duration_s": _if_set("end_time", "DOUBLE", _duration_s),
    "exit_code": _if_set("exit", "BIGINT", lambda it: it.exit.exit_code),
    "signal": _if_set("exit", "BIGINT", lambda it: it.exit.signal),
    "reason": Column("VARCHAR", lambda it: it.exit.reason or it.reason),
    "cpu_s": _usage("DOUBLE", lambda it: it.cpu_time.ToNanoseconds() / 1e9),
    "peak_memory_bytes": _usage("BIGINT", lambda it: it.peak_memory_bytes),
    "written_bytes": _usage("BIGINT", lambda it: it.written_bytes),
    "oom_kills": _usage("BIGINT", lambda it: it.oom_kills),
    "output": Column("VARCHAR", lambda it: it.output.decode(errors="replace")),
    "output_bytes": _INTEGER,
    "changed_count": _INTEGER,
    "generated_count": _INTEGER,
    "added_bytes": _INTEGER,
    "overlaps": Column("BOOLEAN"),
    "resumes": Column("BOOLEAN"),
    "gap": _TEXT,
    "snapshot": _TEXT,
    "previous_snapshot": _TEXT,
}
TABLES: Final = {
    "episodes": EPISODES,
    "steps": {"sandbox_id": _TEXT} | STEPS,
    "changes": {"sandbox_id": _TEXT, "step": _INTEGER, "path": _TEXT},
}


def row_of(message: pb.History | pb.Step, columns: Mapping[str, Column]) -> dict[str, object]:
    """Return a message as a row."""
    return {
        name: getattr(message, name) if column.read is None else column.read(message)
        for name, column in columns.items()
    }


class JsonTable:
    """Writes a table to one file, with a line of JSON for each row."""

    def __init__(self, path: Path) -> None:
        self._file = path.with_suffix(".jsonl").open("wb")
        self.rows = self._bytes = 0

    def add(self, row: Mapping[str, object]) -> None:
        """Append a row."""
        self._bytes += self._file.write(json.dumps(row).encode() + b"\n")
        self.rows += 1

    def finish(self) -> None:
        """Write the buffered rows."""
        self._file.flush()

    def close(self) -> None:
        """Release the files."""
        self._file.close()


class ParquetTable(JsonTable):
    """Writes a table to a directory of Parquet files. DuckDB converts each file from JSON."""

    def __init__(self, path: Path) -> None:
        path.mkdir()
        self._directory = path.absolute()
        self._parts = 0
        self._buffer = tempfile.TemporaryDirectory(prefix="prism-export-")
        super().__init__(Path(self._buffer.name, "rows"))

    def add(self, row: Mapping[str, object]) -> None:
        """Append a row."""
        if self._bytes >= _PART_BYTES:
            self.finish()
        super().add(row)

    def finish(self) -> None:
        """Write the buffered rows as the next file. A file without rows still has the columns."""
        import duckdb

        super().finish()
        types = {name: column.type for name, column in TABLES[self._directory.name].items()}
        part = self._directory / f"{self._parts:06}.parquet"
        try:
            with duckdb.connect(config={"threads": 1}) as database:
                database.execute("SET enable_progress_bar = false")
                rows = database.read_json(
                    self._file.name, columns=types, format="newline_delimited"
                )
                rows.write_parquet(str(part), compression="zstd")
        except duckdb.Error as error:
            raise CliError(f"cannot write {part}: {error}") from None
        self._file.seek(0)
        self._file.truncate()
        self._bytes = 0
        self._parts += 1

    def close(self) -> None:
        """Release the files."""
        with self._buffer:
            super().close()
