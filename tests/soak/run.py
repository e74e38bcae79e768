"""Runs episodes on a real cluster under overlapping faults. Needs root."""

import argparse
import asyncio
import json
import logging
import math
import os
import random
import shutil
import signal
import sys
import time
import traceback
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from prism_cli.bench.episodes import make_task
from prism_client import AsyncPrism, IncompleteListError, PrismError
from tests.rigs.network import enter_namespaces
from tests.rigs.programs import ROOT
from tests.rigs.waiting import time_until
from tests.soak import daemons, full, plots
from tests.soak.alerts import Alerts, run_prometheus
from tests.soak.faults import plan_outage, plan_round, run_lane
from tests.soak.journal import Journal
from tests.soak.load import HANG_S, Auditor, Trainer, has_too_many_errors
from tests.soak.resources import COST, Meter, Sample, find_growth, find_unmeasured, limits_of
from tests.soak.testbed import run_testbed
from tests.soak.trainer import FULL

#: From this length on, a run has longer rounds and retention times. With faults, it is full.
_LONG_MINUTES: Final = 15
#: This part of a long run is its warm-up, in which faults fill thread pools and fragment the heaps.
_WARM_UP_SHARE: Final = 0.2
#: How long the cluster may need to clean up. A leak stays, however long the test waits.
_SETTLE_S: Final = 150
#: The same in a full run, which has gigabytes to remove.
_FULL_RUN_SETTLE_S: Final = 400
#: The faults and the large episodes of a round hang if they take longer.
_ROUND_S_MAX: Final = 1800
#: The mean of `make_script`. Commands are counted, because episodes end in bursts.
_COMMANDS_PER_EPISODE: Final = 51
#: The large steps of hostile episodes must fit on their small disks.
_HOSTILE_STEP_SCALE: Final = 0.01
#: How often the state of the cluster is saved at most.
_EVIDENCE_MAX: Final = 20
#: The pause after each time, because one fault often causes several failures.
_EVIDENCE_PAUSE_S: Final = 60


class Soak:
    """A run: a quiet period, rounds of faults with a calm period after each, and the cleanup."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._is_long = options.minutes >= _LONG_MINUTES
        self._is_full = options.full == "yes"
        #: The time that stands for an hour of retention.
        self._hour_s = 20 if self._is_long else 8
        #: The time between two samples.
        self._sample_s = 5 if self._is_long else 3
        #: The length of a calm period.
        self._calm_s = 90 if self._is_long else 24
        self._image = full.IMAGE if self._is_full else "host"
        #: The isolation that each project requires.
        self._projects = {"honest": "", "hostile": ""}
        if self._is_full:
            self._projects |= {"hostile": "gvisor", "large": ""}
        self._seen = full.Observations()
        self._proofs: list[full.Proof] = []
        self._first_free_bytes = shutil.disk_usage(options.directory).free
        journal = Journal(options.directory)
        self.journal = journal
        self._alerts = Alerts(journal)
        self._samples: list[Sample] = []
        self._limits: Sample = {}
        #: The cost of an episode is measured only under full load, and without faults.
        self._calm_since_s = math.inf
        flags = [f"--seed={options.seed}", f"--history={self._hour_s}s", f"--image={self._image}"]
        flags += (f"--time-scale={options.time_scale}", f"--window={2 * self._sample_s}s")
        #: How many honest episodes run at a time.
        self._slots: int = options.concurrency
        many = f"--concurrency={self._slots}"
        few = f"--concurrency={math.ceil(options.concurrency / 6)}"
        steps = f"--step-scale={options.step_scale}"
        self._trainers = (
            Trainer("honest", journal, *flags, steps, many),
            Trainer("hostile", journal, *flags, f"--step-scale={_HOSTILE_STEP_SCALE}", few),
        )

    async def run(self) -> None:
        options = self._options
        has_store = options.store == "yes"
        async with run_testbed(
            options.directory, has_store, self._hour_s, self._is_full
        ) as testbed:
            self._testbed = testbed
            self._meter = Meter(testbed)
            try:
                for project, isolation in self._projects.items():
                    await testbed.create_project(project, isolation)
                if self._is_full:
                    await full.add_image(testbed)
                with run_prometheus(testbed):
                    async with asyncio.TaskGroup() as group:
                        watchers = self._alerts.watch(), self._sample(), self._save_evidence()
                        tasks = [group.create_task(it) for it in watchers]
                        await self._run_load()
                        if self._is_full:
                            await full.remove_image(testbed)
                        await self._require_none("left at the end", self._find_leftovers)
                        for task in tasks:
                            task.cancel()
            except Exception:  # noqa: BLE001
                self.journal.fail(f"the run cannot go on:\n{traceback.format_exc()}")
            self._update_proofs()
            for proof in self._proofs:
                if not proof.is_shown:
                    self.journal.fail(f"not shown: {proof.ingredient}")
            if self.journal.failures:
                await testbed.save_evidence(options.directory / "evidence-end")

    def _update_proofs(self) -> None:
        if self._is_full:
            honest, hostile = (it.totals() for it in self._trainers)
            outages_s = self._testbed.outages_s if self._options.faults == "yes" else None
            self._proofs = self._seen.prove(honest, hostile, outages_s)

    def _connect(self, project: str, timeout_s: float = HANG_S) -> AsyncPrism:
        api = self._testbed.cluster.api
        token = self._testbed.token
        return AsyncPrism(api, token=token, project=project, request_timeout=timeout_s)

    async def _run_load(self) -> None:
        journal = self.journal
        async with (
            self._connect("honest") as prism,
            asyncio.timeout(None) as deadline,
            asyncio.TaskGroup() as group,
        ):
            for trainer in self._trainers:
                await trainer.start(self._testbed)
                group.create_task(trainer.watch())
            auditor = Auditor(prism, journal, self._hour_s, self._image)
            group.create_task(auditor.run())
            await self._run_rounds()
            journal.note("the last episodes end")
            self._calm_since_s = math.inf
            deadline.reschedule(asyncio.get_running_loop().time() + 2 * HANG_S)
            auditor.is_stopping = True
            for trainer in self._trainers:
                trainer.stop()
        journal.note(f"audited histories: {auditor.kept} kept, {auditor.expired} expired")
        honest, hostile = (it.totals() for it in self._trainers)
        if has_too_many_errors(honest):
            journal.fail("more than 1 in 1,000 honest episodes have ended with an error")
        graded = (it["graded"] for it in (honest, hostile))
        if not all((*graded, auditor.kept, auditor.expired)):
            journal.fail("a part of the load has never succeeded")
        if self._options.step_scale and not honest["compared"]:
            journal.fail("no tree was compared")
        if self._is_long and self._options.faults == "yes":
            if not honest["restored"]:
                journal.fail("no episode was restored, so no lost step could be found")
            for name in find_unmeasured(self._samples, bool(self._testbed.store)):
                journal.fail(f"{name}: never measured")

    async def _run_rounds(self) -> None:
        options = self._options
        journal = self.journal
        source = random.Random(options.seed)
        end_s = journal.now_s + 60 * options.minutes
        journal.note("the warm-up begins")
        self._calm_since_s = journal.now_s
        await self._warm_up()
        self._limits = limits_of(self._calm_samples(), is_first=True, is_full=self._is_full)
        rounds = 0
        round_s = 0.0
        warm_s = 60 * options.minutes * _WARM_UP_SHARE if self._is_long else math.inf
        while not rounds or journal.now_s + round_s < end_s:
            rounds += 1
            begin_s = journal.now_s
            self._calm_since_s = math.inf
            async with self._large_episodes(source) as large:
                if options.faults == "yes":
                    await self._run_faults(source, large)
            self._calm_since_s = journal.now_s
            await asyncio.sleep(self._calm_s)
            await self._require_none(f"after round {rounds}", self._find_growth)
            if journal.now_s > warm_s:
                warm_s = math.inf
                await asyncio.sleep(self._calm_s)  # the reference must have no backlog of faults
                self._limits |= limits_of(
                    self._calm_samples(), is_first=False, is_full=self._is_full
                )
            self._update_proofs()
            self.report(f"round {rounds} has ended")
            round_s = journal.now_s - begin_s
        if journal.now_s < end_s:
            await asyncio.sleep(end_s - journal.now_s)
            await self._require_none("at the end", self._find_growth)

    @asynccontextmanager
    async def _large_episodes(
        self, source: random.Random
    ) -> AsyncIterator[full.LargeEpisodes | None]:
        """In a full run, run episodes with steps of real sizes during the block."""
        if not self._is_full:
            yield None
            return
        self._alerts.is_quiet = False  # these steps can overload a small machine
        async with (
            asyncio.timeout(_ROUND_S_MAX),
            self._connect("large", full.LARGE_HANG_S) as prism,
        ):
            task = await make_task(prism, {"task": "large"}, self._image)
            await full.wait_for_replicas(prism, task)
            await self._observe_sandboxes()
            large = full.LargeEpisodes(prism, task, self._hour_s, self.journal, self._seen)
            async with large.running(source.getrandbits(31)):
                yield large
                await self._observe_sandboxes()
            await prism.snapshots.delete(task)
            try:
                await full.spread_image(self._testbed)
            except PrismError as error:
                self.journal.fail(f"a node cannot pull the image: {error!r}")

    async def _observe_sandboxes(self) -> None:
        for project in self._projects:
            async with self._connect(project) as prism:
                self._seen.add_tasks(await prism.snapshots.list())
                if project == "hostile":
                    self._seen.add_hostile(await prism.sandboxes())

    async def _run_faults(self, source: random.Random, large: full.LargeEpisodes | None) -> None:
        testbed = self._testbed
        spare = large.spare_old_calls if large else None
        self._alerts.is_quiet = False
        async with asyncio.TaskGroup() as group:
            for lane in plan_round(source, bool(testbed.store), self._is_long):
                group.create_task(run_lane(lane, testbed, self._alerts, self.journal, spare))
        if self._is_full:
            await run_lane(plan_outage(source), testbed, self._alerts, self.journal, spare)

    async def _warm_up(self) -> None:
        """Wait for a calm period in which episodes also end, and their logs are removed."""

        async def have_ended() -> bool:
            return self._trainers[0].totals()["graded"] >= self._slots

        await asyncio.sleep(self._calm_s)
        await time_until("the first episodes have ended", have_ended, 2 * HANG_S, 1)
        await asyncio.sleep(self._hour_s + self._calm_s)

    async def _require_none(self, when: str, find: Callable[[], Awaitable[list[str]]]) -> None:
        end_s = self.journal.now_s + (_FULL_RUN_SETTLE_S if self._is_full else _SETTLE_S)
        if problems := await find():
            self.journal.note(f"{when}, waits for: {'; '.join(it[:80] for it in problems)}")
        while problems and self.journal.now_s < end_s:
            await asyncio.sleep(self._sample_s)
            problems = await find()
        for problem in problems:
            self.journal.fail(f"{when}: {problem}")

    def _calm_samples(self) -> list[Sample]:
        begin_s = self._samples[-1]["time_s"] - self._calm_s
        return [it for it in self._samples if it["time_s"] > begin_s]

    async def _find_growth(self) -> list[str]:
        problems = find_growth(self._calm_samples(), self._limits)
        if self._samples[-1]["oldest certificate, s"] > 2 * daemons.RENEWAL_S:
            problems.append("a certificate is not renewed")
        return problems + [f"{it} fires without its fault" for it in self._alerts.find_stuck()]

    async def _find_leftovers(self) -> list[str]:
        found = await asyncio.to_thread(self._meter.find_leftovers)
        for project in self._projects:
            async with self._connect(project) as prism:
                for listing in (prism.sandboxes, prism.snapshots.list, prism.histories.list):
                    try:
                        found += map(repr, (await listing())[:3])
                    except IncompleteListError as error:  # the caller waits until this has passed
                        found.append(str(error))
        return found + [f"the alert {name} {address}" for name, address in self._alerts.firing]

    async def _sample(self) -> None:
        journal = self.journal
        values = self._alerts.values
        #: The time, and the CPU time since the entry before, for about 15 s.
        recent: deque[tuple[float, float]] = deque(maxlen=1 + 15 // self._sample_s)
        while True:
            assert not (crashed := self._testbed.crashed()), f"{crashed} have crashed"
            sample = await asyncio.to_thread(self._meter.measure) | {"time_s": journal.now_s}
            taken_bytes = self._first_free_bytes - shutil.disk_usage(journal.directory).free
            sample["disk of this machine, MiB"] = max(0, taken_bytes) / 2**20
            recent.append((journal.now_s, sample["CPU s"]))
            rate = sum(await values("rate(prism_agent_exec_total[15s])"))
            sample["commands a second"] = rate
            if rate and len(recent) > 1 and journal.now_s > self._calm_since_s + 15:
                cores = sum(it for _, it in [*recent][1:]) / (recent[-1][0] - recent[0][0])
                sample[COST] = 1000 * cores / rate * _COMMANDS_PER_EPISODE
            left_s = min(await values("prism_tls_certificate_expiry_seconds"), default=0)
            sample["oldest certificate, s"] = daemons.CERTIFICATE_S - left_s
            for trainer in self._trainers:
                sample |= {f"{trainer.name}: {k}": v for k, v in trainer.totals().items()}
            self._samples.append(sample)
            with (journal.directory / "samples.jsonl").open("a") as file:
                print(json.dumps(sample | {"load": os.getloadavg()[0]}), file=file)
            await asyncio.sleep(self._sample_s)

    async def _save_evidence(self) -> None:
        journal = self.journal
        for _ in range(_EVIDENCE_MAX):
            await journal.wants_evidence.wait()
            journal.wants_evidence.clear()
            await self._testbed.save_evidence(journal.directory / f"evidence-{journal.now_s:.0f}")
            await asyncio.sleep(_EVIDENCE_PAUSE_S)

    def report(self, state: str) -> None:
        """Print the results so far, and draw the page."""
        journal = self.journal
        options = self._options
        lines = [
            f"make soak MINUTES={options.minutes:g} SEED={options.seed} STORE={options.store} "
            f"FULL={options.full} "
            f"FAULTS={options.faults}{f' PLANT={options.plant}' if options.plant else ''}: {state}"
        ]
        for trainer in self._trainers:
            totals = ", ".join(f"{count:,.0f} {name}" for name, count in trainer.totals().items())
            lines.append(f"{trainer.name} episodes: {totals}")
        for proof in self._proofs:
            verdict = "shown" if proof.is_shown else "NOT SHOWN"
            lines.append(f"{verdict}: {proof.ingredient}: {proof.evidence}")
        lines += (f"failure: {it[:200]}" for it in journal.failures[:10])
        journal.note("\n    ".join(lines))
        page = plots.draw(lines, journal, self._samples, self._limits)
        (journal.directory / "plots.svg").write_text(page)


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=3, help="how long episodes start")
    parser.add_argument("--seed", type=int, default=1, help="for the episodes and the faults")
    parser.add_argument("--store", choices=("yes", "no"), default="yes")
    parser.add_argument("--faults", choices=("yes", "no"), default="yes")
    parser.add_argument(
        "--plant", choices=("leak", "loss", "leak,loss"), help="a bug that must fail the run"
    )
    parser.add_argument("--concurrency", type=int, help="of honest episodes")
    parser.add_argument(
        "--full", choices=("yes", "no"), help="real sizes, an image, gVisor, and an outage"
    )
    parser.add_argument("--time-scale", type=float, default=0.05, help="factor for their pauses")
    # With the same factor as for the pauses, a sandbox writes as much in a second as a real one.
    parser.add_argument("--step-scale", type=float, default=0.05, help="factor for large steps")
    default = ROOT / "build/soak" / time.strftime("%Y%m%d-%H%M%S")
    parser.add_argument("--directory", type=lambda it: Path(it).resolve(), default=default)
    options = parser.parse_args()
    if options.full is None:
        is_long = options.minutes >= _LONG_MINUTES
        options.full = "yes" if is_long and options.faults == "yes" else "no"
    if options.concurrency is None:
        # A full run leaves CPU time for gVisor and for the large steps.
        options.concurrency = 8 if options.full == "yes" else 12
    return options


def main() -> int:
    """Run the command line. Return the exit status."""
    options = _parse_options()
    if options.full == "yes" and os.geteuid() == 0:
        full.prepare_machine(options.directory)
    enter_namespaces("tests.soak.run")
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores it
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    options.directory.mkdir(parents=True)
    for name in [*os.environ]:
        if name.startswith("PRISM_") or name.lower().endswith("_proxy"):
            del os.environ[name]
    os.environ[daemons.PLANT] = options.plant or ""
    os.environ[FULL] = options.full
    # glibc keeps up to 240 kB of freed memory for each thread, which takes hours to fill.
    os.environ["GLIBC_TUNABLES"] = "glibc.malloc.tcache_count=0"
    os.environ["XDG_CACHE_HOME"] = str(options.directory / "client")
    os.environ["XDG_CONFIG_HOME"] = str(options.directory / "client")
    logging.basicConfig(filename=options.directory / "run.log", format="%(asctime)s %(message)s")
    soak = Soak(options)
    soak.journal.note(f"the logs and the plots are in {options.directory}")
    try:
        asyncio.run(soak.run())
    except (Exception, KeyboardInterrupt):  # noqa: BLE001
        soak.journal.fail(f"the run has stopped:\n{traceback.format_exc()}")
    soak.report("FAILED" if soak.journal.failures else "passed")
    return 1 if soak.journal.failures else 0


if __name__ == "__main__":
    sys.exit(main())
