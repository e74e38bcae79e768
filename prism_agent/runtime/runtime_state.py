"""The state of a sandbox that runtimes store in the journal: its ids, process and cgroup."""

import errno
from typing import Final, Generic, TypeVar, cast

from prism_agent.linux.process import Process
from prism_agent.storage.journal import boot_id
from prism_agent.storage.record import Record

_Value = TypeVar("_Value", int, str)
#: Errors that show that a process has ended: its pid is unused, or now belongs to a thread or to
#: another user.
_ENDED: Final = frozenset({errno.ESRCH, errno.ENOENT, errno.EINVAL, errno.EACCES, errno.EPERM})


class _Field(Generic[_Value]):
    """An attribute that is stored in `Record.runtime_state`. Its name is part of the encoding."""

    def __init__(self, default: _Value) -> None:
        self._default: _Value = default

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, runtime_state: "RuntimeState", owner: type) -> _Value:
        return cast("_Value", runtime_state.record.runtime_state.get(self._name, self._default))

    def __set__(self, runtime_state: "RuntimeState", value: _Value) -> None:
        runtime_state.record.runtime_state[self._name] = value


class RuntimeState:
    """Typed access to `Record.runtime_state`."""

    #: The host's id of the sandbox's root; 0 if none was assigned.
    uid = _Field(0)
    #: The host's id of its first process; 0 if none runs.
    pid = _Field(0)
    #: Start time of that process in clock ticks since boot. Detects that the id was reused.
    start_ticks = _Field(0)
    #: Name of its cgroup below the agent's cgroup; empty means that it has none.
    cgroup = _Field("")
    #: The most memory that a sandbox with its own kernel can have now.
    memory_bytes = _Field(0)
    #: Only for gVisor: the wall clock time of its freeze, or 0; and why it cannot be saved.
    frozen_ms = _Field(0)
    obstacle = _Field("")
    #: Only for a virtual machine: its other limits that are fixed while it runs (`sizes.shape`),
    #: and whether it is paused (0 or 1).
    shape = _Field("")
    is_frozen = _Field(0)
    #: 1: the disk was marked with the header of a guest's disk, and QEMU may have written to it
    #: since.
    has_guest_disk = _Field(0)
    #: The header for a save of this machine, as JSON without sizes; empty means that it cannot be
    #: saved.
    machine = _Field("")
    #: The file in the sandbox's directory from which the VM was resumed: its disk, or its resume
    #: file (`ticket_of`). Empty if the VM was booted.
    base = _Field("")

    def __init__(self, record: Record) -> None:
        self.record = record

    def find_process(self) -> Process | None:
        """Return the sandbox's first process, or None if it has ended. The caller closes it.

        Raises:
            OSError: It is unknown whether the process runs, for example for lack of descriptors.
        """
        if not self.pid or self.record.boot_id not in ("", boot_id()):
            return None
        try:
            return Process(self.pid, self.start_ticks)
        except OSError as error:
            if error.errno in _ENDED or isinstance(error, ProcessLookupError):
                return None
            raise
