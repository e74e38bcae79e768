"""Compares verdicts on an idle and a busy node, and a judge with Bubblewrap. Needs root.

python -m bench.verdicts
taskset -c 0 python -m bench.verdicts --runs 50   # a short run on one core
"""

import asyncio
import os
import runpy
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from pathlib import Path
from statistics import median
from typing import Annotated, Final

import typer

from bench.clusters import LocalTarget
from bench.commands.turns import one_node
from bench.page import ROOT
from prism_cli.bench.sandboxes import BWRAP
from prism_client import AsyncSandbox, ExecTimeoutError
from prism_client.sync.event_loop import run

_CPUS: Final = os.sched_getaffinity(0)
_SPIN: Final = "while :; do :; done"
_COUNT: Final = "i=0; while [ $i -lt 3000 ]; do i=$((i+1)); done"
#: Each program, and the verdict that it must get.
_PROGRAMS: Final = {
    "right": (f"{_COUNT}; echo 42", "right"),
    "wrong": (f"{_COUNT}; echo 41", "wrong"),
    "spinning": (_SPIN, "CPU_TIME_EXCEEDED"),
    "forking": ("setsid -f sh -c 'while :; do /bin/true; done'; sleep 99", "CPU_TIME_EXCEEDED"),
    "sleeping": ("sleep 99", "COMMAND_TIMEOUT"),
}
_CPU_TIME_S: Final = 0.05
#: A right program that needs half a second of CPU time.
_SLOW: Final = "python3 -Sc 'import time\nwhile time.process_time() < 0.5: pass\nprint(42)'"
_RATIO_MAX: Final = 1.5
_MANY: Final = f"for i in $(seq 100); do ({_SPIN}) & done; wait"
#: Programs that try to look starved on an idle node, with the CPU limits of their sandboxes.
_CHEATS: Final = {
    "many processes": (_MANY, 1),
    "many on one core": (f"taskset -c {min(_CPUS)} sh -c '{_MANY}'", len(_CPUS)),
    "small quota": (_MANY, 0.1),
    "lowest priority": (f"chrt --idle 0 sh -c '{_SPIN}'", 1),
    "short sleeps": ("chrt --batch 0 perl -e 'select(undef, undef, undef, 0.0005) while 1'", 1),
}


async def _judge(
    target: LocalTarget, commands: list[str], at_once: int, timeout_s: float, cpu_s: float | None
) -> Counter[tuple[str, str]]:
    """Run commands in some sandboxes, and count each command's verdicts."""
    verdicts = Counter[tuple[str, str]]()
    remaining = iter(commands)

    async def work(sandbox: AsyncSandbox) -> None:
        for command in remaining:
            try:
                result = await sandbox.exec(command, cpu_time=cpu_s, timeout=timeout_s)
                verdicts[command, "right" if result.stdout == "42\n" else "wrong"] += 1
            except ExecTimeoutError as error:
                verdicts[command, error.reason] += 1

    sandboxes = await target.async_prism.create_many(at_once, memory="128Mi", disk="64Mi")
    await asyncio.gather(*map(work, sandboxes))
    await target.async_prism.delete_many(sandboxes)
    return verdicts


async def _check_verdicts(
    target: LocalTarget, label: str, runs: int, at_once: int, timeout_s: float
) -> bool:
    began_s = time.monotonic()
    each = runs // len(_PROGRAMS)
    *working, sleeping = (command for command, _ in _PROGRAMS.values())
    worked, slept = await asyncio.gather(
        _judge(target, working * each, at_once, timeout_s, _CPU_TIME_S),
        _judge(target, [sleeping] * each, min(each, 34), timeout_s, _CPU_TIME_S),
    )
    verdicts = worked + slept
    print(f"{label}: {verdicts.total()} runs in {time.monotonic() - began_s:.0f} s")
    for name, (command, _) in _PROGRAMS.items():
        print(f"  {name}:", {key[1]: count for key, count in verdicts.items() if key[0] == command})
    slow = await _judge(target, [_SLOW] * max(4, runs // 25), at_once, 1, None)
    print("  0.5 s of work with only timeout=1:", {key[1]: count for key, count in slow.items()})
    return set(verdicts) == set(_PROGRAMS.values()) and not slow[_SLOW, "COMMAND_TIMEOUT"]


def _check_cheats(target: LocalTarget) -> bool:
    print("idle: programs that try to blame the node")
    origins = []
    for name, (command, cores) in _CHEATS.items():
        with target.prism.create(cpu=cores) as sandbox:
            try:
                sandbox.exec(command, timeout=2, check=True)
            except ExecTimeoutError as error:
                print(f"  {name}: {error.reason}; {error.result.usage}")
                origins.append(error.origin)
    return origins == ["sandbox"] * len(_CHEATS)


async def _add_load(target: LocalTarget) -> None:
    spin = ["taskset", "-c", ",".join(map(str, _CPUS)), "timeout", "600", "sh", "-c", _SPIN]
    for sandbox in await target.async_prism.create_many(10 * len(_CPUS), labels=target.labels):
        (await sandbox.start_exec(spin)).disconnect()


def _check_recipe(target: LocalTarget, rounds: int) -> bool:
    """Time the recipe, with its create and delete, and Bubblewrap by turns. Both are sequential."""
    example = runpy.run_path(str(ROOT / "docs/examples/judge.py"))
    program = example["PROGRAMS"]["right"]
    tests = example["TESTS"]
    argv = (*BWRAP, "/usr/bin/python3", "-c", program)
    env = {"PATH": os.environ["PATH"]}
    times = []
    for _ in range(rounds + 1):
        began_s = time.monotonic()
        assert example["reward"](target.prism, program, tests)
        prism_s = time.monotonic() - began_s
        time.sleep(0.2)  # the node's cleanup must not slow Bubblewrap
        began_s = time.monotonic()
        for given, expected in tests.items():
            assert subprocess.check_output(argv, input=given, text=True, env=env) == expected
        times.append((prism_s, time.monotonic() - began_s))
    del times[0]  # it has loaded code, and opened connections
    ratios = [ours / theirs for ours, theirs in times]
    prism_s, bare_s = map(median, zip(*times, strict=True))
    print(f"twenty inputs: Prism {prism_s:.2f} s, Bubblewrap {bare_s:.2f} s")
    print(f"  ratio {median(ratios):.2f} [{min(ratios):.2f} to {max(ratios):.2f}]")
    return median(ratios) <= _RATIO_MAX


def main(
    runs: Annotated[int, typer.Option(min=5, help="Runs when idle, and again when busy.")] = 1000,
    rounds: Annotated[int, typer.Option(min=1, help="Comparisons with Bubblewrap.")] = 9,
    timeout: Annotated[float, typer.Option(help="Raise it if the machine has other work.")] = 5,
) -> None:
    """Fail if a verdict is wrong, or the judge takes over 1.5 times as long as Bubblewrap."""
    if shutil.which("bwrap") is None:
        raise SystemExit("bwrap is missing: install the package bubblewrap")
    with tempfile.TemporaryDirectory() as directory, one_node(Path(directory)) as (target, _):
        met = [
            _check_recipe(target, rounds),
            _check_cheats(target),
            run(_check_verdicts(target, "idle", runs, max(1, len(_CPUS) - 1), timeout)),
        ]
        run(_add_load(target))
        met.append(run(_check_verdicts(target, "busy", runs, 4 * len(_CPUS), timeout)))
    print("all targets are met" if all(met) else "a target is MISSED")
    raise typer.Exit(not all(met))


if __name__ == "__main__":
    typer.run(main)
