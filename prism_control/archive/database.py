"""The tables of the index: a DuckDB database beside a copy of each part. All of it is a cache.

The database never learns of a removal. Each query brings the deletion vectors of its moment.
"""

import functools
import itertools
import os
import shutil
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import duckdb
import msgspec

from prism_contract.errors import DiskFullError
from prism_contract.limits import GIB
from prism_control.archive.filters import Parameters
from prism_control.archive.parts import Facts, decode_episode, digest_of, facts_of, split_part
from prism_control.state.archive import PART_HISTORIES_MAX, PartRow
from prism_daemon_base.files import write_atomically

#: Change the name with the tables. Control nodes then build their indexes again.
_FILE: Final = "index-3.duckdb"
#: The Raft log is on the same disk, and must never lack space because of a cache.
_RESERVE_BYTES: Final = 2 * GIB
_SETTINGS: Final[dict[str, Any]] = {
    "memory_limit": "512MB",
    "max_temp_directory_size": "1GB",
    "threads": min(4, len(os.sched_getaffinity(0))),
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "python_enable_replacements": False,
}
_TYPES: Final = {
    str: "VARCHAR", str | None: "VARCHAR", int: "BIGINT", int | None: "BIGINT", bool: "BOOLEAN",
    dict[str, str]: "MAP(VARCHAR, VARCHAR)", dict[str, float]: "MAP(VARCHAR, DOUBLE)",
    list[str]: "VARCHAR[]",
}  # fmt: skip
_COLUMNS: Final = {it.name: _TYPES[it.type] for it in msgspec.structs.fields(Facts)}
#: A scan of numbers is twenty times as fast as one of texts, and a text is faster than a map.
_ROWS: Final = """SELECT *, md5_number_lower(sandbox_id) AS id_hash,
    md5_number_lower(sandbox_name) AS name_hash,
    ' ' || array_to_string([it.key || '=' || it.value FOR it IN map_entries(labels)], ' ') || ' '
        AS label_text
    FROM """
#: Conditions for `repeats` and `disturbed` in prism.history.v1.Statistics.
IS_REPEAT: Final = "coalesce(try_cast(metadata['attempt'] AS DOUBLE) > 1, false)"
IS_DISTURBED: Final = f"(cluster_fault != '' OR recoveries > 0 OR {IS_REPEAT})"
#: Counts the episodes of a table for each part and label. The latest value of a key has rank 1.
LABEL_COUNTS: Final = f"""SELECT part, label.key AS key, label.value AS value,
    md5_number_lower(label.key || '=' || label.value) AS label_hash, count(*) AS histories,
    count(*) FILTER (cluster_fault != '') AS faults, count(reward) FILTER (is_trial) AS scored,
    count(*) FILTER (is_trial) AS trials, count(*) FILTER (is_trial AND is_disturbed) AS disturbed,
    sum(reward) FILTER (is_trial) AS rewards, max(update_ms) AS last_ms,
    row_number() OVER (PARTITION BY part, key ORDER BY last_ms DESC) AS rank
    FROM (SELECT part, cluster_fault, update_ms, scores['reward'] AS reward,
        metadata['repeated_as'] IS NULL AND metadata['part_of'] IS NULL AS is_trial,
        {IS_DISTURBED} AS is_disturbed,
        unnest(map_entries(labels)) AS label FROM {{}}) GROUP BY 1, 2, 3"""
#: A mask, with one bit for each history, that hides a whole part that the manifest does not have.
_ALL_REMOVED: Final = b"\xff" * (PART_HISTORIES_MAX // 8)


class Indexed(NamedTuple):
    """A part in the index. Its number stands for it in the tables."""

    number: int
    id: str
    owner: str
    digest: bytes


class View(NamedTuple):
    """The archive of an owner at one moment.

    Attributes:
        parts: Those in the index, by their numbers.
        missing: The ids of the others.
        has_masks: Whether the table `masks` hides some of the owner's rows.
    """

    parts: dict[int, PartRow]
    missing: list[str]
    has_masks: bool


class Database:
    """The index in a directory. Methods raise an OSError or a duckdb.Error if it is damaged."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        if not (directory / _FILE).exists():
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir(mode=0o700, exist_ok=True)  # a confined worker can only empty it
        self.connection = duckdb.connect(directory / _FILE, config=_SETTINGS)
        columns = ", ".join(f'NULL::{kind} AS "{name}"' for name, kind in _COLUMNS.items())
        self.connection.execute("SET allowed_directories = [?]", [str(directory)])
        self.run(f"""SET enable_external_access = false; SET enable_progress_bar = false;
            CREATE TABLE IF NOT EXISTS parts (number BIGINT, id TEXT, owner TEXT, digest BLOB);
            CREATE TABLE IF NOT EXISTS episodes AS {_ROWS} (SELECT {columns}) LIMIT 0;
            CREATE TEMP TABLE recent AS FROM episodes LIMIT 0;
            CREATE TABLE IF NOT EXISTS label_counts AS {LABEL_COUNTS.format("recent")};
            CREATE TEMP TABLE masks (number BIGINT, bits BIT)""")
        #: By number.
        self.parts = {it.number: it for it in map(Indexed._make, self.run("FROM parts"))}
        self._numbers = itertools.count(max(self.parts, default=0) + 1)
        #: The content of the table `masks`: the hidden rows of each part, by its number.
        self._masks = dict[int, bytes]()
        #: The content of the table `recent`: encoded episodes, by position.
        self._recent = dict[int, bytes]()
        self._positions = itertools.count()
        #: By owner: the last list of its parts that a request has brought.
        self._manifests = dict[str, Sequence[PartRow]]()
        #: By owner: a cache, which is valid until the parts or the manifest change.
        self._views = dict[str, View]()
        self._episodes = functools.lru_cache(4)(self._read_part)
        #: The number of the part of the last lookup. Clients often go through a run in order.
        self.last_found = 0

    def run(self, sql: str, parameters: Parameters | None = None) -> list[Any]:
        """Run statements, and return the rows of the last one."""
        return self.connection.execute(sql, parameters and parameters.used_by(sql)).fetchall()

    def update(self, added: Sequence[tuple[PartRow, bytes]], dropped: Sequence[str]) -> None:
        """Drop and add parts. Raises a DiskFullError."""
        self._views.clear()
        known = {it.id: it for it in self.parts.values()}
        if old := [known[it] for it in dropped if it in known]:
            numbers = number_list(it.number for it in old)
            self.run(f"""BEGIN; DELETE FROM episodes WHERE part IN {numbers};
                DELETE FROM label_counts WHERE part IN {numbers};
                DELETE FROM parts WHERE number IN {numbers}; COMMIT""")
            for each in old:
                del self.parts[each.number], known[each.id]
            # A crash can leave the files of other parts too.
            for path in self._directory.glob("log-*"):
                if path.name not in known:
                    path.unlink()
        if new := [(row, data) for row, data in added if row.id not in known]:
            self._add(new)

    def _add(self, added: Sequence[tuple[PartRow, bytes]]) -> None:
        if shutil.disk_usage(self._directory).free < _RESERVE_BYTES:
            raise DiskFullError("the disk of the control node has less than 2 GiB free")
        parts = [Indexed(next(self._numbers), it.id, it.owner, it.digest) for it, _ in added]
        for row, data in added:
            write_atomically(self._directory / row.id, data, durable=True)
        rows = (_facts(it.number, enumerate(self._read_part(it))) for it in parts)
        self.connection.begin()
        try:
            self._insert("episodes", rows)
            new = LABEL_COUNTS.format(f"episodes WHERE part >= {parts[0].number}")
            self.run(f"INSERT INTO label_counts {new}")
            self.connection.executemany("INSERT INTO parts VALUES (?, ?, ?, ?)", parts)
        except duckdb.Error:
            self.connection.rollback()
            raise
        self.connection.commit()
        self.parts.update((it.number, it) for it in parts)

    def _insert(self, table: str, batches: Iterable[Iterable[Facts]]) -> None:
        """Load rows from a file, which is a hundred times as fast as parameters are."""
        with (path := self._directory / "rows.json").open("wb") as file:
            file.writelines(map(msgspec.json.Encoder().encode_lines, batches))
        # With partitioning, a directory such as "disk=1" in the path would become a column.
        options = "format = 'newline_delimited', hive_partitioning = false"
        source = f"read_json(?, {options}, columns = {_COLUMNS})"
        try:
            self.connection.execute(f"INSERT INTO {table} {_ROWS} {source}", [str(path)])
        finally:
            path.unlink()

    def view(self, owner: str, manifest: Sequence[PartRow] | None) -> View:
        """Hide what an owner's manifest lacks. None stands for the owner's last manifest."""
        if manifest is not None:
            self._manifests[owner] = manifest
            self._views.pop(owner, None)
        if owner not in self._views:
            wanted = {it.id: it for it in self._manifests[owner]}
            own = [it for it in self.parts.values() if it.owner == owner]
            parts = {it.number: wanted.pop(it.id) for it in own if it.id in wanted}
            masks = dict.fromkeys((it.number for it in own), _ALL_REMOVED)
            masks.update((number, it.removed) for number, it in parts.items())
            self._set_masks({at: it for at, it in masks.items() if it != self._masks.get(at, b"")})
            self._views[owner] = View(parts, [*wanted], any(masks.values()))
        return self._views[owner]

    def _set_masks(self, masks: dict[int, bytes]) -> None:
        if masks:
            numbers = (int.from_bytes(it, "little") for it in masks.values())
            bits = " ".join(f"{it:0{PART_HISTORIES_MAX}b}"[::-1] for it in numbers)
            self.run(f"""DELETE FROM masks WHERE number IN {number_list(masks)};
                INSERT INTO masks SELECT unnest({[*masks]}), unnest(string_split('{bits}', ' '))""")
            self._masks.update(masks)

    def set_recent(self, episodes: Sequence[bytes]) -> None:
        """Fill the table `recent`. The next page of a list changes only a few rows."""
        wanted = set(episodes)
        if gone := [at for at, it in self._recent.items() if it not in wanted]:
            # A temporary table does not free deleted rows.
            kept = f"FROM recent WHERE position NOT IN {number_list(gone)}"
            self.run(f"CREATE OR REPLACE TEMP TABLE recent AS {kept}")
            self._recent = {at: it for at, it in self._recent.items() if it in wanted}
        if new := {next(self._positions): it for it in wanted.difference(self._recent.values())}:
            self._insert("recent", [_facts(-1, new.items())])
            self._recent.update(new)

    def episode(self, number: int, position: int) -> tuple[str, int, bytes]:
        """Return an item of `Reply.found`."""
        if number < 0:
            return "", 0, self._recent[position]
        return self.parts[number].id, position, self._episodes(self.parts[number])[position]

    def _read_part(self, part: Indexed) -> Sequence[bytes]:
        if digest_of(data := (self._directory / part.id).read_bytes()) != part.digest:
            raise FileNotFoundError(f"the copy of {part.id} is damaged")
        return split_part(data)


def number_list(numbers: Iterable[int]) -> str:
    """Return a subquery for IN. DuckDB needs much longer to plan a list with thousands of items."""
    return f"(SELECT unnest('{[*numbers]}'::BIGINT[]))"


def _facts(part: int, episodes: Iterable[tuple[int, bytes]]) -> Iterator[Facts]:
    for position, data in episodes:
        facts = facts_of(decode_episode(data))
        facts.part = part
        facts.position = position
        yield facts
