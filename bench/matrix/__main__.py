"""Runs the matrix on a new cluster, and prints it: `python -m bench.matrix`."""

import contextlib
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Final

import typer

from bench.commands.turns import one_node
from bench.matrix.jobs import JOBS
from bench.matrix.lab import INTERFACES, PRISMCTL, open_sides, variables_for
from bench.matrix.rows import (
    BARE_RATIO_MAX,
    DOCKER_RATIO_MAX,
    HEADING,
    PEERS,
    Case,
    Row,
    fill,
    make_rows,
)
from bench.matrix.sides import CLIENTS, BareCli, Docker, DockerCli, Side, program
from bench.page import PAGE, current_commit
from prism_cli.bench.report import describe
from tests.rigs.image_builder import debian_image
from tests.rigs.programs import environment

_IMAGE: Final = "localhost/prism-matrix:1"
#: More turns do not improve a median.
_TURNS_MAX: Final = 50
#: The part of the time that a case gets, by the place of its size. Many at once count as usual.
_WEIGHTS: Final = (1, 2, 8)
_WORST_COUNT: Final = 10


def make_cases(jobs: Sequence[str], inputs: Sequence[str], scale: float) -> Iterator[Case]:
    """Yield the cases of the chosen jobs and inputs. No choice means all."""
    for job in JOBS:
        sizes = [job.sizes[0], *(max(1, round(scale * each)) for each in job.sizes[1:])]
        kinds = zip(("small", "usual", "tenfold"), sizes, _WEIGHTS, strict=False)
        cases = {name: Case(job, size, 1, weight) for name, size, weight in kinds}
        if job.is_concurrent:
            times = max(2, round(3 * CLIENTS * min(scale, 1)))
            cases["many"] = Case(job, sizes[0], times, _WEIGHTS[1])
        if not jobs or job.name in jobs:
            yield from (case for name, case in cases.items() if not inputs or name in inputs)


def _measure(
    case: Case, sides: Sequence[Side], turns_min: int, end_s: float, failures: list[str]
) -> dict[str, list[float]]:
    """Let the sides take turns until a monotonic time. A side that fails is left out."""
    job = case.job(case.size, sides)
    times_s: dict[str, list[float]] = {side.name: [] for side in job.sides}
    with job.prepared():
        for turn in range(1, _TURNS_MAX + 1):
            began_s = time.monotonic()
            for side in [each for each in job.sides if each.name in times_s]:
                try:
                    times_s[side.name].append(job.time_s(side, case.times))
                except Exception as error:
                    if side.name in PEERS:
                        raise
                    del times_s[side.name]
                    failures.append(f"{job.name}, {case.label}, {side.name}: {error!r:.500}")
            job.sides.reverse()  # it may be an advantage to come first
            now_s = time.monotonic()
            if turn >= turns_min and now_s + (now_s - began_s) > end_s:
                break
    return times_s


def _docker_sides(host: str, rootfs: Path, stack: contextlib.ExitStack) -> list[Side]:
    program("docker", "--host", host, "import", rootfs, _IMAGE)
    stack.callback(program, "docker", "--host", host, "image", "rm", _IMAGE)
    engine = Docker(host, _IMAGE, stack)
    return [engine, DockerCli(engine, host, _IMAGE)]


def _debian_layer() -> Path:
    return max(debian_image().glob("blobs/*/*"), key=lambda blob: blob.stat().st_size)


def _split(text: str, known: Sequence[str], option: str) -> list[str]:
    names = text.replace(",", " ").split()
    if unknown := {*names} - {*known}:
        sys.exit(f"{option}: {', '.join(sorted(unknown))} is unknown; use {', '.join(known)}")
    return names


def main(
    jobs: Annotated[str, typer.Option(help="Such as write,read. Default: all.")] = "",
    interfaces: Annotated[str, typer.Option(help="Such as cli,e2b. The SDK always runs.")] = "",
    inputs: Annotated[str, typer.Option(help="Some of small,usual,tenfold,many.")] = "",
    rootfs: Annotated[
        Path | None,
        typer.Option(exists=True, help="A tar file with bash and python3. Default: a Debian."),
    ] = None,
    docker_host: Annotated[str, typer.Option(help="A running Docker daemon to compare with.")] = "",
    scale: Annotated[float, typer.Option(min=0, help="A factor for the larger inputs.")] = 1,
    minutes: Annotated[float, typer.Option(min=0, help="The time for all turns.")] = 5,
    turns: Annotated[int, typer.Option(min=1, help="The least number of turns.")] = 3,
    record: Annotated[bool, typer.Option(help="Write the results to docs/benchmarks.md.")] = False,
) -> None:
    """Time each job through each interface. The exit status is 1 if one fails or is wrong."""
    if os.geteuid():
        sys.exit("matrix: images and snapshots need root; run it with sudo")
    if record and (jobs or interfaces or inputs or scale != 1 or not docker_host):
        sys.exit("matrix: --record needs the whole matrix, and --docker-host")
    names = _split(interfaces, ("sdk", *INTERFACES), "--interfaces") or INTERFACES
    chosen_jobs = _split(jobs, [each.name for each in JOBS], "--jobs")
    chosen_inputs = _split(inputs, ("small", "usual", "tenfold", "many"), "--inputs")
    cases = list(make_cases(chosen_jobs, chosen_inputs, scale))
    rootfs = rootfs or _debian_layer()
    os.environ["PYTHONPATH"] = environment()["PYTHONPATH"]
    os.environ["PYTHONDONTWRITEBYTECODE"] = ""  # else each prismctl may compile its modules again
    facts = {"commit": current_commit(), **describe()}
    if docker_host:
        version = program("docker", "--host", docker_host, "version", "-f", "{{.Server.Version}}")
        facts["Docker"] = version.decode().strip()
    origin = "; ".join(f"{key}: {value}" for key, value in facts.items())
    print(origin, flush=True)
    rows: list[Row] = []
    failures: list[str] = []
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="prism-bench-")))
        target, _ = stack.enter_context(one_node(directory, "--on-exit=delete"))
        api = target.config.addresses[0]
        token = target.config.token
        env = variables_for(directory, api, token)
        program(PRISMCTL, "image", "import", "--rootfs", rootfs, _IMAGE, env=env)
        others = [each for each in names if each != "sdk"]
        sides = stack.enter_context(open_sides(directory, api, token, _IMAGE, others))
        if "cli" in names or "ssh" in names:
            sides.append(BareCli(sides[1]))
        if docker_host:
            sides += _docker_sides(docker_host, rootfs, stack)
        print(HEADING)
        end_s = time.monotonic() + 60 * minutes
        for index, case in enumerate(cases):
            now_s = time.monotonic()
            share = case.weight / sum(each.weight for each in cases[index:])
            times_s = _measure(case, sides, turns, now_s + share * (end_s - now_s), failures)
            for row in make_rows(case, times_s):
                rows.append(row)
                print(row, flush=True)
    worst = sorted(rows, key=lambda row: row.miss, reverse=True)[:_WORST_COUNT]
    print("\nThe worst rows", HEADING, *worst, sep="\n")
    print(
        "\nTimes are medians. RATIO is Prism's time divided by the peer's. MISS is above 1 if "
        f"Prism takes more than\n{DOCKER_RATIO_MAX} of Docker's time, or else more than "
        f"{BARE_RATIO_MAX} times that of the bare mechanism."
    )
    if failures:
        sys.exit("\n".join(("These have failed:", *failures)))
    if record:
        note = f"Medians of at least {turns} turns, with {origin}."
        PAGE.write_text(fill(PAGE.read_text(encoding="utf-8"), rows, note), encoding="utf-8")


if __name__ == "__main__":
    typer.run(main)
