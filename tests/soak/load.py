"""The work of a run: `prismctl bench episodes` for each project, and checks of old histories."""

import asyncio
import itertools
import json
import secrets
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, TypeVar

from prism_client import AsyncPrism, IncompleteListError, NotFoundError, PrismError
from tests.soak.journal import Journal
from tests.soak.testbed import Testbed

#: A call hangs if it takes longer. It may have to wait for several faults in a row.
HANG_S: Final = 200
#: Three faults rarely hit one command. If more commands fail so, recoveries are too slow.
_GIVEN_UP_MAX: Final = 2
_Result = TypeVar("_Result")


class Trainer:
    """One process of `prismctl bench episodes`, for the whole run."""

    def __init__(self, name: str, journal: Journal, *flags: str) -> None:
        self.name = name
        self._journal = journal
        self._flags = flags
        self.project = "hostile" if name == "hostile" else "honest"
        self._file = journal.directory / f"{name}.json"
        self._is_stopping = False

    async def start(self, testbed: Testbed) -> None:
        with self._file.with_suffix(".log").open("a") as log:
            self._process = await asyncio.create_subprocess_exec(  # noqa: TID251
                sys.executable,
                "-um",
                "tests.soak.trainer",
                f"--request-timeout={2 * HANG_S}s",
                "bench",
                "episodes",
                "--seconds=30d",
                f"--hang-after={HANG_S}s",
                f"--json={self._file}",
                *self._flags,
                env=testbed.environment | {"PRISM_PROJECT": self.project},
                stdin=asyncio.subprocess.PIPE,
                stdout=log,
                stderr=asyncio.subprocess.PIPE,
            )

    async def watch(self) -> None:
        """Report errors and wrong results until the process ends."""
        journal = self._journal
        given_up = itertools.count(1)
        assert self._process.stderr
        with self._file.with_suffix(".log").open("ab", buffering=0) as log:
            async for raw in self._process.stderr:
                log.write(raw)
                line = raw.decode(errors="replace")
                if line.startswith(("  wrong:", "Traceback", "error:")):
                    journal.fail(f"{self.name}: {line.strip()}")
                elif line.startswith("  given up:"):
                    report = journal.note if next(given_up) <= _GIVEN_UP_MAX else journal.fail
                    report(f"{self.name}: {line.strip()}")
                elif line.startswith("  error:"):
                    journal.note(f"{self.name}: {line.strip()}")
                    if self.project == "honest":
                        journal.wants_evidence.set()
        status = await self._process.wait()
        totals = self.totals()
        assert self._is_stopping, f"prismctl has ended early: see {log.name}"
        expected_status = 1 if totals["errors"] else 0
        if totals["wrong"] or status != expected_status:
            journal.fail(f"{self.name}: {totals['wrong']} wrong results, exit status {status}")

    def stop(self) -> None:
        """Start no more episodes."""
        assert self._process.stdin
        self._is_stopping = True
        self._process.stdin.close()

    def totals(self) -> dict[str, float]:
        """Return the numbers up to the last window."""
        whole: Any = {"figures": {}, "errors": {}}
        with suppress(FileNotFoundError, IndexError):
            whole = json.loads(self._file.read_text())["workloads"][0]["rounds"][0]
        names = ("graded", "restored", "regraded", "compared", "wrong")
        totals = {it: whole["figures"].get(it, 0) for it in names}
        return totals | {"errors": sum(whole["errors"].values())}


def has_too_many_errors(totals: dict[str, float]) -> bool:
    return 1000 * totals["errors"] > totals["graded"] + totals["errors"]


class Auditor:
    """Checks that finished histories keep their steps, and that they expire.

    They share logs with episodes that expire earlier, so they are archived and copied meanwhile.
    """

    def __init__(self, prism: AsyncPrism, journal: Journal, hour_s: int, image: str) -> None:
        self._image = image
        self._prism = prism
        self._journal = journal
        self._hour_s = hour_s
        self.kept = 0
        self.expired = 0
        self.is_stopping = False

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            while not self.is_stopping:
                group.create_task(self._report(self._check_kept))
                group.create_task(self._report(self._check_expiry))
                await asyncio.sleep(self._hour_s)

    async def _report(self, check: Callable[[str], Awaitable[None]]) -> None:
        name = f"audit-{secrets.token_hex(4)}"
        try:
            await check(name)
        except (PrismError, AssertionError, TimeoutError) as error:
            self._journal.fail(f"the history {name}: {check.__name__}: {error!r}")

    async def _record(self, text: str, history_s: int) -> tuple[str, int]:
        """Return the id of a deleted sandbox, and a step whose file `a` has the text."""
        # Without `async with`: after Ctrl-C, the delete would wait for a cluster that has ended.
        sandbox = await self._prism.create(
            self._image, name=text, on_node_loss="restore", history=history_s
        )
        result = await sandbox.exec(f"printf {text} >a", check=True)
        await sandbox.delete()
        assert result.step is not None, f"{sandbox.id}: a command has no step"
        return sandbox.id, result.step

    async def _check_kept(self, text: str) -> None:
        key, number = await self._record(text, 86_400)
        await asyncio.sleep(3 * self._hour_s)

        async def read() -> str:
            try:
                steps = await self._prism.history(key, first=number)
            except IncompleteListError as error:  # only this step matters
                steps = error.result
            if not steps or steps[0].number != number:  # a list leaves out unreachable streams
                raise PrismError(f"{key}: the step {number} is lost")
            return await steps[0].snapshot.files.read("a")

        assert await _despite_faults(read) == text, f"{key}: step {number} has wrong files"
        self.kept += 1
        with suppress(NotFoundError):  # a retry, after the leader has died
            await _despite_faults(lambda: self._prism.histories.delete(key), "WRONG_STATE")

    async def _check_expiry(self, text: str) -> None:
        key, _ = await self._record(text, self._hour_s)
        end_s = time.monotonic() + self._hour_s + HANG_S
        with suppress(NotFoundError):
            while True:
                await asyncio.sleep(self._hour_s)
                await _despite_faults(lambda: self._prism.histories.get(key))
                assert time.monotonic() < end_s, f"{key} does not expire"
        self.expired += 1


async def _despite_faults(call: Callable[[], Awaitable[_Result]], *reasons: str) -> _Result:
    """Repeat a call after errors of the cluster and those with `reasons`, for `HANG_S` at most."""
    end_s = time.monotonic() + HANG_S
    while True:
        try:
            return await asyncio.wait_for(call(), HANG_S)
        except PrismError as error:
            is_temporary = error.origin == "cluster" or error.reason in reasons
            if not is_temporary or time.monotonic() > end_s:
                raise
        await asyncio.sleep(2)
