"""A state with histories that are ready for the archive."""

import itertools

from msgspec.structs import replace

from prism_control.state import archive_commands as c
from prism_control.state.commands import Command
from prism_control.state.histories import HistoryRow
from prism_control.state.logs import ChangeLog
from prism_control.state.results import Applied
from prism_daemon_base.bitmaps import has_bit
from tests.rigs.state_builders import Driver, register
from tests.unit.control.state.histories import delete, start


class World(Driver):
    """The state, the files that a leader has written, and the expected scores by id."""

    def __init__(self) -> None:
        super().__init__()
        self.run(register("n1"), register("n2"))
        self.scores: dict[str, dict[str, float]] = {}
        #: By the id of a log: the rows of a part.
        self.files = dict[str, list[HistoryRow]]()
        #: By the id of a log: the streams that a copy lacks.
        self.left_out = dict[str, bytes]()
        self.numbers = itertools.count()

    def finish(self, **options: object) -> str:
        start(self, key := f"sb-{next(self.numbers)}", **options)
        delete(self, key)
        self.complete(self.machine.histories.rows[key].streams[0].log_id)
        self.scores[key] = {}
        return key

    def complete(self, log_id: str) -> None:
        log = self.machine.histories.logs.rows[log_id]
        self.run(ChangeLog.to(replace(log, is_complete=True, size_bytes=1)))

    def draft(self, *source: object) -> str:
        key = f"log-{next(self.numbers)}"
        self.run(c.BeginDraft(key, "", "n1", *source), c.SealDraft(key))
        self.complete(key)
        return key

    def archive(self) -> c.AddPart:
        rows = self.files[key := self.draft()] = [*self.machine.histories.rows.values()]
        return c.AddPart(key, b"", tuple((it.id, it.version, len(it.pins)) for it in rows))

    def compact(self) -> list[c.ReplaceLog]:
        logs = [it for it in self.machine.histories.logs.rows.values() if it.is_compactable]
        commands = [c.ReplaceLog(self.draft(it.id, it.streams), it.id, it.removed) for it in logs]
        self.left_out.update((it.log_id, it.removed) for it in commands)
        return commands

    def archived(self) -> list[c.Archived]:
        has = self.machine.histories.archive.has
        places = ((key, *it) for key, rows in self.files.items() for it in enumerate(rows))
        return [c.Archived(*it) for it in places if has(*it[:2])]

    def commit(self, command: Command) -> None:
        if self.run_one(command) == Applied():
            if isinstance(command, c.AnnotateHistory):
                self.scores[command.sandbox_id].update(command.scores)
            elif isinstance(command, c.RemoveHistories):
                del self.scores[command.sandbox_ids[0]]
        histories = self.machine.histories
        rows = [*histories.rows.values(), *(it.row for it in self.archived())]
        assert {it.id: dict(it.scores) for it in rows} == self.scores
        assert len(rows) == len(self.scores) == len(histories.rows) + histories.archive.count
        for row in rows:
            log = histories.logs.find(row.streams[0].log_id)
            assert log is not None
            assert not has_bit(self.left_out.get(log.id, b""), row.streams[0].position)
        kept = filter(
            self.machine.catalogue.is_kept_for_history, self.machine.catalogue.of_owner("")
        )
        assert {it.reference for it in kept} == {key for it in rows for key in it.references}
