"""Turns the results of episodes into figures: for each window of time, and for the whole run."""

import asyncio
import os
import time
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import asdict
from typing import Any

from prism_cli.bench import report
from prism_cli.bench.daemons import DaemonMeter, Usage
from prism_cli.bench.episodes import Episodes, Tally
from prism_cli.bench.figures import Outcome, Round, latencies_ms
from prism_contract.threads import run_in_thread


class Windows:
    """The results of a run so far.

    Attributes:
        total: The sum of all windows that have ended.
        unmeasured: The daemons whose processes were not found at the start.
    """

    def __init__(self, episodes: Episodes, daemons: dict[str, str]) -> None:
        self._episodes = episodes
        self._meter = DaemonMeter(daemons)
        self.total = Tally()
        self.unmeasured = sorted(daemons.keys() - self._meter.take_usage().keys())
        self._usage: dict[str, Usage] = {}
        self._windows: list[Round] = []
        self._load_average = os.getloadavg()[0]
        #: The time and this process's CPU time: at the start, and at the end of each window.
        self._clocks_s = [(time.monotonic(), time.process_time())]

    async def watch(
        self, work: Coroutine[Any, Any, None], window_s: float, show: Callable[[str], None]
    ) -> None:
        """Run `work`, and call `show` with the text of each window, also of an interrupted one."""
        try:
            async with asyncio.TaskGroup() as group:
                task = group.create_task(work)
                is_last = False
                while not is_last:
                    usage: dict[str, Usage] = {}
                    try:
                        try:
                            await asyncio.wait([task], timeout=window_s)
                        finally:
                            usage = await run_in_thread(self._meter.take_usage)
                    finally:
                        is_last = task.done()
                        await run_in_thread(show, self._end_window(usage))
        except ExceptionGroup as errors:  # for a group, prismctl would print a traceback
            raise errors.exceptions[0] from None

    def _end_window(self, usage: Mapping[str, Usage]) -> str:
        tally = self._episodes.take_tally()
        self._clocks_s.append((time.monotonic(), time.process_time()))
        self.total.add(tally)
        for name, each in usage.items():
            before = self._usage.get(name, Usage(0, 0))
            self._usage[name] = each._replace(cpu_s=before.cpu_s + each.cpu_s)
        self._windows.append(self._summarize(tally, usage, self._clocks_s[-2], os.getloadavg()[0]))
        return _describe(self._windows[-1], tally, usage)

    def _summarize(
        self, tally: Tally, usage: Mapping[str, Usage], since_s: tuple[float, float], load: float
    ) -> Round:
        now_s, cpu_s = self._clocks_s[-1]
        took_s = now_s - since_s[0]
        figures = {
            "elapsed_s": now_s - self._clocks_s[0][0],
            "graded": tally.graded,
            "episodes_per_s": tally.graded / took_s,
            "commands_per_s": len(tally.latencies_s.get("command", ())) / took_s,
            "restored": tally.restored,
            "regraded": tally.regraded,
            "compared": tally.compared,
            "wrong": len(tally.wrong),
        }
        for operation, values in tally.latencies_s.items():
            figures |= latencies_ms(values, f"{operation}_")
        for name, each in usage.items():
            figures |= {f"{name}_cpu_s": each.cpu_s, f"{name}_memory_mb": each.memory_mb}
        return Round(figures, tally.errors, (cpu_s - since_s[1]) / took_s, load)

    def outcome(self) -> Outcome:
        """Return the figures of the whole run, as one round."""
        outcome = Outcome("episodes", "graded episodes from the snapshot of a task")
        if self._windows:
            whole = self._summarize(self.total, self._usage, self._clocks_s[0], self._load_average)
            outcome.rounds.append(whole)
        return outcome

    def details(self) -> dict[str, Any]:
        """Return the fields that the JSON has in addition to those of other workloads."""
        return {"windows": [asdict(each) for each in self._windows], "wrong": self.total.wrong}


def _describe(window: Round, tally: Tally, usage: Mapping[str, Usage]) -> str:
    shown = {name: report.format_number(value) for name, value in window.figures.items()}
    width = max(map(len, (*usage, "submission")))
    lines = [
        f"{shown['elapsed_s']} s: {shown['episodes_per_s']} episodes/s, "
        f"{shown['commands_per_s']} commands/s, {tally.restored} restored, "
        f"{tally.errors.total()} errors, {len(tally.wrong)} wrong",
        *(f"error: {count} {key}: {tally.messages[key]}" for key, count in tally.errors.items()),
        *(f"wrong: {text}" for text in tally.wrong),
        *(
            f"{name:{width}}  p50 {shown[f'{name}_p50_ms']} ms, p99 {shown[f'{name}_p99_ms']} ms"
            for name in sorted(tally.latencies_s)
        ),
        *(
            f"{name:{width}}  cpu {each.cpu_s:.2f} s, memory {each.memory_mb:.0f} MB"
            for name, each in usage.items()
        ),
    ]
    return "\n  ".join(lines)
