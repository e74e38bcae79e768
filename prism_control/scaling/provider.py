"""Calls the programs that start and stop the nodes of a group.

A provider is a program with three commands. It gets a JSON object on standard input: the id of the
`cluster`, the `group`, its `options`, the API addresses of the control nodes (`control`), and the
`names` that a command is about.

- `list` prints the names of the machines of the group that exist, one in each line. The word
  `ending` after a name means that the machine will be reclaimed soon. The word `ended` means that
  the machine no longer runs, and `stop` must remove its remains. A line that begins with `!` says
  why a machine cannot start. Operators see the first one. A line that begins with `?` says what a
  machine waits for. It changes no decision, and operators see it when the machines are late.
- `start` starts machines with these names. It does nothing for one that exists already. With TLS,
  `tls` has the texts `ca`, `cert` and `key` for each name. They are valid for an hour, or for the
  group's start timeout if that is longer.
- `stop` removes machines. It does nothing for one that does not exist.

If the program fails, the end of its standard error is shown to operators.
"""

import asyncio
import json
import os
import signal
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

from prism_contract import limits
from prism_contract.errors import PrismError
from prism_control.scaling.authority import NodeAuthority
from prism_control.state.node_groups import NodeGroupRow
from prism_daemon_base.children import Child

#: Time for one run of a provider's program.
_TIMEOUT_S: Final = 120.0
#: Enough for the names of many thousand machines.
_OUTPUT_MAX: Final = 2 * limits.MIB
#: Characters that are kept of a provider's error text.
_PROBLEM_MAX: Final = 300
#: A killed program ends at once, except if its disk hangs.
_KILL_TIMEOUT_S: Final = 2.0
_BUILT_IN: Final = "prism_control.scaling.providers"


class ProviderError(PrismError):
    """A provider has failed, or does not exist."""

    reason = "PROVIDER_FAILED"


class ExistingMachines(NamedTuple):
    """The machines of a group that a provider has.

    Attributes:
        names: The names of the machines.
        ending: Names of the machines that will be reclaimed soon.
        ended: Names of machines that no longer run, but whose remains `stop` must remove.
        problem: Why a machine cannot start; empty means that all can.
        delay: What a machine waits for; empty if none waits, or the provider does not say.
    """

    names: frozenset[str]
    ending: frozenset[str]
    ended: frozenset[str]
    problem: str
    delay: str = ""


class Providers:
    """The providers of this control node.

    Args:
        directory: The directory with the programs. Only the administrator of the machine can add
            programs: a client of the API names a provider, but cannot choose what runs.
        authority: Signs the certificates of new nodes; None means that they get none.
        cost_max: Maximum hourly cost of the machines of all groups; 0 means no limit.
    """

    def __init__(
        self, directory: Path, authority: NodeAuthority | None = None, cost_max: int = 0
    ) -> None:
        self.cost_max = cost_max
        self._directory = directory
        self._authority = authority
        #: The id of the cluster. Several clusters can have groups with the same name.
        self.cluster = ""
        #: Returns the API addresses of the control nodes, which can change.
        self.control: Callable[[], Sequence[str]] = tuple

    async def existing(self, group: NodeGroupRow) -> ExistingMachines:
        """Return the machines of a group that exist."""
        lines = [line.strip() for line in (await self._call(group, "list", ())).splitlines()]
        machines = [line.split() for line in lines if line and not line.startswith(("!", "?"))]
        return ExistingMachines(
            frozenset(name for name, *state in machines if state != ["ended"]),
            frozenset(name for name, *state in machines if state == ["ending"]),
            frozenset(name for name, *state in machines if state == ["ended"]),
            problem=_first_message(lines, "!"),
            delay=_first_message(lines, "?"),
        )

    async def start(self, group: NodeGroupRow, names: Iterable[str]) -> None:
        """Start machines."""
        await self._call(group, "start", names)

    async def stop(self, group: NodeGroupRow, names: Iterable[str]) -> None:
        """Remove machines."""
        await self._call(group, "stop", names)

    async def _call(self, group: NodeGroupRow, command: str, names: Iterable[str]) -> str:
        names = sorted(names)
        given: dict[str, object] = {
            "cluster": self.cluster,
            "group": group.name,
            "options": dict(group.options),
            "control": list(self.control()),
            "names": names,
        }
        if command == "start" and self._authority is not None:
            certificates: dict[str, dict[str, str]] = {}
            for name in names:
                certificates[name] = self._authority.new_certificate(name, group.start_ms)
                # A thousand certificates take almost as long as the election timeout of Raft.
                await asyncio.sleep(0)
            given["tls"] = certificates
        process = Child((*self._program(group.provider), command))
        try:
            process.stdin.write(json.dumps(given).encode())
            process.stdin.write_eof()
            async with asyncio.timeout(_TIMEOUT_S):
                output, errors = await _read_outputs(process)
                status = await process.wait()
        except BaseException as error:
            with suppress(ProcessLookupError):
                # Kill the whole process group, including the provider's child processes.
                os.killpg(process.pid, signal.SIGKILL)
            with suppress(TimeoutError):
                async with asyncio.timeout(_KILL_TIMEOUT_S):
                    await process.wait()
            if isinstance(error, TimeoutError):
                text = f"`{command}` did not end within {_TIMEOUT_S:g} s"
                raise ProviderError(text) from None
            raise
        finally:
            process.close()
        if status:
            text = errors.strip()[-_PROBLEM_MAX:]
            raise ProviderError(_printable(text) or f"`{command}` ended with status {status}")
        return output

    def _program(self, name: str) -> tuple[str, ...]:
        path = self._directory / name
        if os.access(path, os.X_OK):
            return (str(path),)
        module = f"{_BUILT_IN}.{name.replace('-', '_')}"
        if find_spec(module) is None:
            what = "make it executable: chmod +x" if path.exists() else "put a program at"
            raise ProviderError(f"there is no provider {name!r}: {what} {path}")
        return sys.executable, "-P", "-m", module


async def _read_outputs(process: Child) -> tuple[str, str]:
    """Return the standard output and error, when a program and its children have closed them."""

    async def read(stream: asyncio.StreamReader) -> bytes:
        try:
            data = await stream.readexactly(_OUTPUT_MAX + 1)
        except asyncio.IncompleteReadError as end:
            return end.partial
        process.close()  # this ends the other read
        return data

    async with asyncio.TaskGroup() as tasks:
        reads = [tasks.create_task(read(each)) for each in (process.stdout, process.stderr)]
    if any(len(each.result()) > _OUTPUT_MAX for each in reads):
        raise ProviderError(f"it writes more than {_OUTPUT_MAX >> 20} MiB")
    output, errors = (each.result().decode(errors="replace") for each in reads)
    return output, errors


def _first_message(lines: Iterable[str], mark: str) -> str:
    """Return the text of the first line that begins with a mark; empty if there is none."""
    texts = (line.removeprefix(mark).strip() for line in lines if line.startswith(mark))
    return _printable(next(texts, "")[:_PROBLEM_MAX])


def _printable(text: str) -> str:
    """Return a text in one line that cannot control a terminal."""
    return " ".join("".join(each if each.isprintable() else " " for each in text).split())
