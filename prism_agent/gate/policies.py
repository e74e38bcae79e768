"""The table from each RPC that reaches a sandbox's node to its way through the gate."""

from enum import Enum, auto
from typing import Final


class Policy(Enum):
    """What the gate does before a call, and before each of its answers."""

    #: Is admitted with an idempotency key, and its stream can be repeated (`GatedCommand`).
    COMMAND = auto()
    #: Is admitted with an idempotency key, and becomes a step.
    WRITE = auto()
    #: Is admitted. What running programs have changed is saved before the answer.
    READ = auto()
    #: Like READ, at the moment at which the call takes the sandbox's disk.
    READ_DISK = auto()
    #: Like READ, but is not admitted, because only new changes matter to it.
    WATCH = auto()
    #: Fails if it asks about a lost command. Shows no data of the sandbox, so it exposes no call.
    STATUS = auto()
    #: Like STATUS, but shows output.
    LOGS = auto()
    #: Like STATUS, and its command cannot run again.
    SIGNAL = auto()
    #: Its bytes pass no gate, so it exposes the running calls before it opens.
    CONNECTION = auto()
    #: Shows only what the node has measured. It may differ after a recovery, as without one.
    MEASUREMENT = auto()
    #: Is only admitted, for a call that a control node serves.
    ADMISSION = auto()


#: By the name of the method. A test fails if a method whose request names a sandbox is missing.
POLICIES: Final = {
    "Exec": Policy.COMMAND,
    "AttachExec": Policy.COMMAND,
    "WriteFile": Policy.WRITE,
    "WriteFiles": Policy.WRITE,
    "WriteArchive": Policy.WRITE,
    "MakeDirectory": Policy.WRITE,
    "MakeLink": Policy.WRITE,
    "MoveFile": Policy.WRITE,
    "RemoveFile": Policy.WRITE,
    "ReadFile": Policy.READ,
    "ReadArchive": Policy.READ,
    "ListFiles": Policy.READ,
    "StatFile": Policy.READ,
    "CheckRecovery": Policy.ADMISSION,
    "CreateSnapshot": Policy.READ_DISK,
    "CommitSandbox": Policy.READ_DISK,
    "ListChanges": Policy.READ_DISK,
    "ReadChanges": Policy.READ_DISK,
    "WatchFiles": Policy.WATCH,
    "ListExecs": Policy.STATUS,
    "WatchExecs": Policy.STATUS,
    "GetExec": Policy.STATUS,
    "StreamLogs": Policy.LOGS,
    "KillExec": Policy.SIGNAL,
    "ForwardPort": Policy.CONNECTION,
    "ReverseForward": Policy.CONNECTION,
    "ListConnections": Policy.MEASUREMENT,
    "MeasureSandboxes": Policy.MEASUREMENT,
}
