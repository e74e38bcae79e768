"""The data of the gate. Logs store these structs, so their fields are part of the format."""

import hashlib
from collections.abc import Sequence
from enum import Enum, IntEnum, auto
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from prism_daemon_base.programs import limit_programs

#: How many finished calls a sandbox recognizes when they are repeated. Their keys are in the
#: replicated state after a recovery.
CALLS_KEPT_MAX: Final = 256
#: How many calls an error names. The others lose their text.
CALLS_NAMED_MAX: Final = 4


def key_of(*names: str) -> int:
    """Return the idempotency key for the id of an exec, or for a request id and a file call."""
    return int.from_bytes(hashlib.blake2b("\0".join(names).encode(), digest_size=8).digest())


class Exposure(IntEnum):
    """Who may have seen the effects of a running call.

    Only the first two allow a second run. The others differ just in the text of their error.
    """

    #: Nobody.
    NONE = 0
    #: Only its caller, who has got a part of its stream. A second run must begin with that part.
    CALLER = 1
    #: Another caller has got data from the sandbox, or a step may have a part of its changes.
    OVERLAP = 2
    #: It can reach other machines.
    NETWORK = 3
    #: It has got a signal, which a second run would miss.
    SIGNAL = 4
    #: No client would send it again.
    BACKGROUND = 5
    #: It has a terminal.
    TERMINAL = 6
    #: It was interrupted too often.
    RUNS = 7
    #: Only in a loss: it has ended, but its step has no files.
    GAP = 8
    #: Only in a loss: another call or fault has come before its second run had caught up.
    OVERTAKEN = 9
    #: Only in a loss: its second run had other output.
    DIVERGED = 10
    #: Only in a loss: just an overlap, and the recovered files are those of its last turn.
    TURN = 11


class Call(Struct, frozen=True, array_like=True):
    """A command, or a file call that writes."""

    key: int
    #: The beginning of the command, without secrets.
    text: str = ""
    exposure: Exposure = Exposure.NONE
    #: How often it may have been started.
    runs: int = 1
    #: From this step on, it was the only running call at each turn; 0 if there is no such turn.
    first_turn: int = 0

    @property
    def is_logged(self) -> bool:
        """Whether the next node must know of the call. Most calls are not, and cost no write."""
        return self.exposure is not Exposure.NONE or self.runs > 1


def without_late_texts(calls: Sequence[Call]) -> tuple[Call, ...]:
    """Return calls of which only the first few have a text, so that a checkpoint stays small."""
    unnamed = (replace(it, text="") for it in calls[CALLS_NAMED_MAX:])
    return (*calls[:CALLS_NAMED_MAX], *unnamed)


class Finished(Struct, frozen=True, array_like=True):
    """A call that has become a step. `time_ms` is a wall clock time."""

    key: int
    step: int
    time_ms: int


class Loss(Struct, frozen=True, omit_defaults=True):
    """What a recovery cannot bring back. An empty loss is false."""

    #: The calls that cannot run again.
    calls: tuple[Call, ...] = ()
    #: The programs that ended commands have left running.
    programs: tuple[str, ...] = ()
    #: Names of objects in memory, such as the files in /dev/shm.
    memory_files: tuple[str, ...] = ()
    #: Whether the recovered files lack changes of answered calls.
    has_gap: bool = False
    #: Whether programs have served connections, whose effects may be in no step.
    has_connections: bool = False
    #: Whether a start command that is not stateless runs again.
    has_start_command: bool = False
    #: Whether commands could change the sandbox's own kernel, which nobody can check.
    is_privileged: bool = False
    #: Whether a container engine in a virtual machine has stored data, which no step has.
    has_containers: bool = False

    def __bool__(self) -> bool:
        return self != Loss()

    def __or__(self, other: "Loss") -> "Loss":
        calls = [*{it.key: it for it in (*self.calls, *other.calls)}.values()]
        return Loss(
            calls=without_late_texts(calls[:CALLS_KEPT_MAX]),
            programs=limit_programs(dict.fromkeys((*self.programs, *other.programs))),
            memory_files=limit_programs(dict.fromkeys((*self.memory_files, *other.memory_files))),
            has_gap=self.has_gap or other.has_gap,
            has_connections=self.has_connections or other.has_connections,
            has_start_command=self.has_start_command or other.has_start_command,
            is_privileged=self.is_privileged or other.is_privileged,
            has_containers=self.has_containers or other.has_containers,
        )

    def has_call(self, key: int) -> bool:
        """Return whether the call with an idempotency key is among the lost ones."""
        return any(it.key == key for it in self.calls)

    def is_resumable(self, key: int) -> bool:
        """Return whether all that is lost is one command, which has the files of its last turn."""
        own = tuple(it for it in self.calls if it.key == key and it.exposure is Exposure.TURN)
        return bool(own) and self == Loss(calls=own)


class Report(Struct, frozen=True):
    """A loss of which at least one caller was told, although the error may not have arrived."""

    loss: Loss
    epoch: int
    #: The wall clock time at which the first caller was told.
    time_ms: int
    #: Whether that caller had joined in this epoch. Then its epoch does not show that it knows.
    is_to_newcomer: bool


class Checkpoint(Struct, frozen=True, omit_defaults=True):
    """All that the next node, or a restarted agent, must know besides the steps."""

    #: The logged calls of the node that has written the checkpoint.
    running: tuple[Call, ...] = ()
    #: Calls of earlier nodes that may run again.
    in_doubt: tuple[Call, ...] = ()
    unreported: Loss = Loss()
    #: The oldest first.
    reports: tuple[Report, ...] = ()
    #: Whether a client has connected to a port since the last start of the sandbox.
    has_connections: bool = False
    #: The latest calls, the oldest first. Empty in a log, whose index has them.
    finished: tuple[Finished, ...] = ()
    #: The latest `time_ms` of a call that was evicted from `finished`.
    evicted_ms: int = 0
    #: The step numbers that recoveries have skipped, as half-open ranges.
    skipped: tuple[tuple[int, int], ...] = ()


class Role(Enum):
    """What the client of a call does with a report."""

    #: It passes the report on.
    CALLER = auto()
    #: It fails, but cannot show why, like a download that has begun. Another call gets the report.
    SILENT = auto()
    #: Nobody sees its result, as with a health check. It runs in any case.
    PROBE = auto()


class Attempt(NamedTuple):
    """One attempt of a call.

    Attributes:
        key: The idempotency key; 0 for a call that changes nothing.
        epoch: The epoch that its client knew at the first attempt, if the client keeps one.
        began_ms: For a retry, the wall clock time of the first attempt.
        durable_step: The last step that its client knows to have a second copy.
    """

    key: int = 0
    epoch: int | None = None
    began_ms: int | None = None
    durable_step: int = 0
    role: Role = Role.CALLER


class Replay(NamedTuple):
    """The call has run already. Its result is in this step."""

    step: int


class Refusal(NamedTuple):
    """The call must fail, because its caller does not know of a loss.

    Attributes:
        loss: May be empty if `may_have_run` is set.
        is_new: Whether no caller was told before.
        may_have_run: Whether the node has forgotten what became of earlier attempts.
    """

    loss: Loss
    is_new: bool = False
    may_have_run: bool = False
