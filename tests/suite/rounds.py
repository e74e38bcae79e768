"""The rounds of `make suite`. Each starts with empty caches, in namespaces of its own."""

import os
import pickle
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from prism_client import Prism
from tests.docker_parity.docker import empty_daemon
from tests.rigs.prismctl_up import USUAL_API
from tests.suite import harbor, histories, network
from tests.suite.daemons import SuiteDaemons
from tests.suite.report import Job

#: The provider's error, and those in which Harbor wraps it while it copies tests and results.
_FAULTS: Final = ("RuntimeRequestError", "AddTestsDirError", "DownloadVerifierDirError")
_RECORDING: Final = "suite"
#: With crashes, a lost node can also hit the build or the start of a trial.
_RETRY_STARTS: Final = ("--retry-include=SandboxBuildFailedError", "--retry-include=RuntimeError")
#: The time from one crash of a node to the next.
_CRASH_PERIOD_S: Final = 60


@dataclass(frozen=True)
class Settings:
    """What all rounds have in common.

    Attributes:
        site: The directory that the mirror serves.
        downloads: The mode of downloads on Prism, except for recording and replay.
        options: Further options for Harbor.
    """

    tasks: Path
    site: Path
    link: network.Link
    attempts: int
    concurrency: int
    downloads: str
    options: Sequence[str]


@dataclass(frozen=True)
class Round:
    """Runs jobs, and writes their results and all logs into `output`."""

    settings: Settings
    output: Path
    scratch: Path

    def docker(self) -> None:
        """Run the tasks on Docker, with their solutions and without."""
        with self._mirror(), empty_daemon(self.scratch / "docker", has_network=True) as docker:
            variables = docker.environment
            self._job("docker-solved", harbor.ON_DOCKER, variables, attempts=self.settings.attempts)
            self._job("docker-unsolved", harbor.ON_DOCKER, variables)

    def prism(self) -> None:
        """Do the same on Prism."""
        options = harbor.on_prism(self.settings.downloads)
        with self._mirror(), self._cluster() as measured:
            self._save("prism-solved", self._timed_job("prism-solved", options, measured))
            self._job("prism-unsolved", options)

    def history(self) -> None:
        """Run the tasks with their solutions and with histories. Then read their last steps."""
        name = "history-solved"
        options = (*harbor.on_prism(self.settings.downloads), "--ek", "history=1h")
        with self._mirror(), self._cluster() as measured, Prism(USUAL_API) as prism:
            job = self._timed_job(name, options, measured)
            self._save(name, replace(job, histories=histories.examine(prism, self.output / name)))

    def replay(self) -> None:
        """Record the downloads. Then build and run all again in a new cluster without a mirror."""
        recording = self.scratch / "recording"
        with self._mirror(), self._cluster() as first:
            self._job("record-solved", harbor.on_prism(f"record:{_RECORDING}"))
            first.prismctl("recording", "export", _RECORDING, recording)
            images = first.pulled_images()
        with self._cluster() as second:
            with self._mirror():  # a recording has no base images
                for image in images:
                    second.prismctl("image", "pull", image)
            second.prismctl("recording", "import", recording, _RECORDING)
            self._job("replay-solved", harbor.on_prism(f"replay:{_RECORDING}"))

    def faults(self) -> None:
        """Kill an agent after a third of the trials, and the leader after two thirds."""
        with self._mirror(), self._cluster(agents=2) as victim:
            faults = (_killer(victim, victim.busiest_agent), _killer(victim, victim.leader))
            self._job("faults-solved", harbor.on_prism(self.settings.downloads), faults=faults)

    def crashes(self) -> None:
        """Crash a node each minute. Harbor repeats the trials that were on it."""
        self._with_crashes("crashes-solved", "lost")

    def recoveries(self) -> None:
        """Do the same with sandboxes that outlive their node."""
        self._with_crashes("recoveries-solved", "restore")

    def _with_crashes(self, name: str, on_node_loss: str) -> None:
        options = (*harbor.on_prism(self.settings.downloads), *_RETRY_STARTS)
        with self._mirror(), self._cluster(agents=3) as victim, Prism(USUAL_API) as prism:
            switch = f"--on-node-loss={on_node_loss}"
            victim.prismctl("project", "update", "default", "--history=1d", switch)
            job = self._job(name, options, attempts=self.settings.attempts, crashed=victim)
            repeats = harbor.count_repeats(self.output / name)
            self._save(name, replace(job, losses=histories.list_losses(prism), repeats=repeats))
        if not job.killed:
            raise SystemExit(f"{name} has ended before its first crash: use more attempts")

    def _mirror(self) -> AbstractContextManager[None]:
        return network.mirror(self.settings.site, self.scratch, self.settings.link)

    def _cluster(self, agents: int = 1) -> SuiteDaemons:
        return SuiteDaemons(self.scratch / "cluster", self.output, agents)

    def _save(self, name: str, job: Job) -> None:
        job.save(self.output / f"{name}.json")

    def _timed_job(self, name: str, options: Sequence[str], measured: SuiteDaemons) -> Job:
        """Run all attempts on Prism, and return the job with what the cluster has used for it."""
        before_s = measured.cpu_s()
        job = self._job(name, options, attempts=self.settings.attempts)
        cpu_s = measured.cpu_s() - before_s
        return replace(job, daemons_cpu_s=cpu_s, snapshot_bytes=measured.snapshot_bytes())

    def _job(
        self,
        name: str,
        options: Sequence[str],
        variables: Mapping[str, str] | None = None,
        *,
        attempts: int = 1,
        faults: Sequence[Callable[[], str]] = (),
        crashed: SuiteDaemons | None = None,
    ) -> Job:
        """Run Harbor, with faults at even distances. Each returns whom it has killed."""
        network.check_isolation()
        print(f"{name} …", flush=True)
        settings = self.settings
        job = self.output / name
        log = self.scratch / "mirror.log"
        options = (
            *options,
            "--path",
            str(settings.tasks),
            "--agent",
            "nop" if name.endswith("unsolved") else "oracle",
            "--n-attempts",
            str(attempts),
            "--n-concurrent",
            str(settings.concurrency),
            "--max-retries",
            "10" if crashed else "3",
            *(f"--retry-include={each}" for each in _FAULTS),
            *settings.options,
        )
        step = len(list(settings.tasks.glob("*/task.toml"))) * attempts // (len(faults) + 1)
        known = len(log.read_text().splitlines())
        killed = list[str]()
        began_s = time.monotonic()
        cpu_s = _cpu_s()
        with harbor.start(job, options, variables or {"PRISM_API": USUAL_API}) as process:
            try:
                while len(killed) < len(faults) and process.poll() is None:
                    is_due = harbor.count_finished(job) >= step * (len(killed) + 1)
                    if is_due and (victim := faults[len(killed)]()):
                        killed.append(victim)
                    time.sleep(0.2)
                if crashed is not None:
                    killed += _crash_nodes(crashed, process)
                process.wait()
            finally:
                process.terminate()
        wall_s = time.monotonic() - began_s
        cpu_s = _cpu_s() - cpu_s
        requests = log.read_text().splitlines()[known:]
        trials = harbor.read_trials(job)
        self._save(name, result := Job(trials, wall_s, cpu_s, requests, killed))
        if process.returncode or not trials:
            raise SystemExit(f"Harbor has failed: see {job}.log")
        if len(killed) < len(faults):
            raise SystemExit(f"{name} has ended before its faults: use more tasks")
        return result


USUAL_ROUNDS: Final = ("docker", "prism", "history", "replay", "faults")
ROUNDS: Final = {name: getattr(Round, name) for name in (*USUAL_ROUNDS, "crashes", "recoveries")}


def _crash_nodes(victim: SuiteDaemons, job: subprocess.Popen[bytes]) -> Iterator[str]:
    """Crash the busiest node each minute until a job ends, and yield the names."""
    due_s = time.monotonic() + _CRASH_PERIOD_S / 2
    while job.poll() is None:
        if time.monotonic() >= due_s and (name := victim.busiest_agent()):
            due_s = time.monotonic() + _CRASH_PERIOD_S
            victim.prismctl("node", "crash", name, "--yes")
            yield name
        time.sleep(1)


def _killer(victim: SuiteDaemons, choose: Callable[[], str]) -> Callable[[], str]:
    def kill() -> str:
        if name := choose():
            victim.kill(name)
        return name

    return kill


def _cpu_s() -> float:
    """Return how long the CPUs of the machine have worked since its start."""
    user, nice, system, _, _, *interrupts = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + sum(interrupts)) / os.sysconf("SC_CLK_TCK")


def main() -> None:
    """Run the round that the standard input describes. Start this with `network.ISOLATED`."""
    name, settings, output = pickle.load(sys.stdin.buffer)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    # The path is short, because Docker has sockets in it.
    with tempfile.TemporaryDirectory(prefix="prism-suite-") as scratch:
        os.environ["XDG_CONFIG_HOME"] = scratch  # keeps the tokens of the user apart
        network.connect(Path(scratch), settings.link)
        ROUNDS[name](Round(settings, output, Path(scratch)))
