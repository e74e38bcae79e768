"""Adds generated episodes to the directories of a stopped cluster, with the real writers.

The cluster has one real episode. Each generated episode has one step with the files of that
episode's start, and its own command, output, changed paths, usage, task and reward.
"""

import os
import random
import shutil
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace
from prism.agent.v1.steps_pb2 import StreamSummary
from prism.history.v1 import history_pb2 as pb

from prism_agent.data.logs import drafts, segment, steps
from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.replica import LocalReplica
from prism_contract.image_names import step_name
from prism_control.archive import parts
from prism_control.state.archive import PART_HISTORIES_MAX, PartRow
from prism_control.state.histories import HistoryRow, Stream
from prism_control.state.logs import LogRow, Phase
from prism_control.state.snapshot import SnapshotView, decode_snapshot, encode_snapshot
from prism_control.storage.snapshots import SnapshotStore

#: The episodes of the archive belong to this many training runs.
RUNS: Final = 20
#: This many episodes in a row work on the same task.
_ATTEMPTS: Final = 16
#: How many different tasks the episodes work on.
_TASKS: Final = 20_000
#: The time between the starts of two episodes.
_INTERVAL_MS: Final = 30
_COMMAND: Final = segment.COMMAND | segment.HAS_EXIT_CODE | segment.HAS_PATHS
_PATHS: Final = [f"/repo/src/module_{it}.py" for it in range(400)]


def read_state(control: Path) -> SnapshotView:
    """Return the latest snapshot in the data directory of a control node."""
    index = int(max((control / "snapshots").glob("*.snapshot")).stem)
    return decode_snapshot(SnapshotStore(control / "snapshots").read(index))


def generate(control: Path, nodes: Sequence[Path], count: int) -> Iterator[int]:
    """Add episodes, and yield how many are done. The first node has run the real episode."""
    view = read_state(control)
    writer = _Writer(view, nodes, count)
    logs = [*view.logs]
    manifest = list[PartRow]()
    for first in range(0, count, PART_HISTORIES_MAX):
        numbers = range(first, min(count, first + PART_HISTORIES_MAX))
        step_log = writer.open(f"log-{first:023x}0")
        part_log = writer.open(f"log-{first:023x}1")
        episodes = [writer.episode(step_log, number) for number in numbers]
        drafts.write_part(part_log, data := parts.encode_part(episodes))
        earliest = episodes[0].row
        last = episodes[-1].row
        logs += writer.close(step_log, len(numbers), last), writer.close(part_log, 1, last)
        times_ms = last.end_ms, earliest.expire_ms
        manifest.append(PartRow(part_log.id, "", parts.digest_of(data), len(numbers), *times_ms))
        yield numbers.stop
    chunks = encode_snapshot(replace(view, logs=logs, parts=manifest))
    index = int(max((control / "snapshots").glob("*.snapshot")).stem)
    SnapshotStore(control / "snapshots").write(index, chunks)


class _Writer:
    def __init__(self, view: SnapshotView, nodes: Sequence[Path], count: int) -> None:
        (self._history,) = view.histories
        (self._log,) = view.logs
        self._directories = [it / "steps" for it in nodes]
        self._random = random.Random(0)
        self._key = Ed25519PrivateKey.from_private_bytes((nodes[0] / "steps/key").read_bytes())
        self._first_ms = time.time_ns() // 1_000_000 - count * _INTERVAL_MS - 3_600_000
        self._run_size = count // RUNS
        real = self.open(self._log.id)
        self._entry = real.entries(self._history.streams[0].id)[0]
        (self._record,) = steps.read_records(real, [self._entry])

    def open(self, log_id: str) -> LogWriter:
        return LogWriter(log_id, self._key, LocalReplica(self._directories[0] / log_id))

    def close(self, log: LogWriter, streams: int, last: HistoryRow) -> LogRow:
        log.commit()
        shutil.copytree(log.replica.directory, self._directories[1] / log.id, copy_function=os.link)
        return replace(
            self._log,
            id=log.id,
            create_ms=last.create_ms,
            streams=streams,
            is_complete=True,
            size_bytes=log.size_bytes,
            phase=Phase.CLOSED,
            expire_ms=last.expire_ms,
        )

    def episode(self, log: LogWriter, number: int) -> parts.Episode:
        draw = self._random.random
        (run, place) = divmod(number, self._run_size)
        key = f"sb-{self._random.randbytes(10).hex()}"
        task = number // _ATTEMPTS * 7919 % _TASKS
        create_ms = self._first_ms + number * _INTERVAL_MS
        has_fault = draw() < 0.002
        is_solved = draw() < 0.1 + task % 7 / 20 + place / self._run_size / 2
        stream = Stream(f"{key}.{create_ms:x}.{number:x}.{number % PART_HISTORIES_MAX}", log.id, 1)
        spec = replace(self._history.spec, labels=(("model", "m-8b"), ("run", str(run))))
        row = replace(
            self._history,
            id=key,
            name=f"rollout-{number}",
            spec=spec,
            create_ms=create_ms,
            streams=(stream,),
            is_open=False,
            expire_ms=create_ms + 900_000 + spec.history_ms,
            scores=() if has_fault else (("reward", float(is_solved)),),
            metadata=(("task", f"SWE/{task}"),),
            cluster_fault="NODE_LOST" if has_fault else "",
        )
        return parts.Episode(row, "host", (self._step(log, row, is_solved).SerializeToString(),))

    def _step(self, log: LogWriter, row: HistoryRow, is_solved: bool) -> StreamSummary:
        draw = self._random.random
        code = int(not is_solved)
        paths = sorted({_PATHS[int(len(_PATHS) * draw() ** 3)] for _ in range(4)})
        if draw() < 0.001:
            paths.append("/repo/tests/conftest.py")
        end_ms = row.create_ms + int(900_000 * draw())
        cpu_us = int(1e8 * draw() ** 2)
        step = pb.Step(
            kind=pb.STEP_KIND_COMMAND,
            argv=("solve", row.name),
            output=b"%d failed\n" % code,
            snapshot=step_name(row.id, 0),
            changed_paths=paths,
            changed_count=len(paths),
        )
        step.exit.exit_code = code
        step.output_bytes = len(step.output)
        step.start_time.seconds = row.create_ms // 1000
        step.end_time.seconds = end_ms // 1000
        entry = segment.Entry(0, self._entry.flags | _COMMAND, code, end_ms, 0, cpu_us=cpu_us)
        record = msgspec.msgpack.encode(replace(self._record, message=step.SerializeToString()))
        log.append_step(row.streams[0].id, entry, record)
        return StreamSummary(
            steps=1,
            files_step=0,
            steps_with_files=1,
            commands=1,
            failed_commands=code,
            last_exit_code=code,
            size_bytes=len(record),
            update_ms=end_ms,
            cpu_us=cpu_us,
            changed_paths=paths,
        )
