"""Fuzzes all code that reads hostile input: `python -m tests.fuzz.run --seconds 300`.

Each target gets the same share of the time. What it finds stays in build/fuzz, also for later runs.
"""

import argparse
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from tests.fuzz.programs import FOLDER, PROGRAMS, ROOT, compile_target

WORK = ROOT / "build" / "fuzz"
CORPUS = FOLDER / "corpus"
#: Wall time for one input, which finds a blocked target. `cost.py` has the limits for Python.
_TIMEOUT_S = 60
_MEMORY_MIB = 1024
_LENGTH_MAX = 8192
#: A cost that is the product of two lengths shows only if both can be large.
_LENGTHS_MAX = {"redactor": 65536}
#: libFuzzer names its inputs after their checksums. Others are kept, because they repeat a fault.
_CHECKSUM = re.compile("[0-9a-f]{40}")


@dataclass(frozen=True)
class Result:
    """What the run of a target has found. `command` repeats a failure; empty: there was none."""

    name: str
    executions: int
    coverage: int
    new_inputs: int
    command: str


def target_names() -> list[str]:
    """Return the names of all targets."""
    files = (FOLDER / "targets").iterdir()
    return sorted(
        path.stem for path in files if path.suffix in (".c", ".py") and path.stem[0] != "_"
    )


def _command(name: str) -> list[str]:
    if name in PROGRAMS:
        return [str(compile_target(name, WORK, with_fuzzer=True))]
    return ["env", "PYTHONPATH=.:proto", sys.executable, "-m", "tests.fuzz.run_python", name]


def _run(command: Sequence[str]) -> tuple[int, str]:
    # Temporary files are in memory, if the system has a directory for that.
    directory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else tempfile.gettempdir()
    done = subprocess.run(
        ["nice", *command],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        check=False,
        cwd=ROOT,
        env={**os.environ, "TMPDIR": directory},
    )
    return done.returncode, done.stdout


def fuzz(name: str, seconds: int) -> Result:
    """Run a target for some time."""
    command = _command(name)
    found = WORK / "corpus" / name
    found.mkdir(parents=True, exist_ok=True)
    length_max = _LENGTHS_MAX.get(name, _LENGTH_MAX)
    limits = [f"-timeout={_TIMEOUT_S}", f"-rss_limit_mb={_MEMORY_MIB}", f"-max_len={length_max}"]
    status, output = _run(
        [
            *command,
            *limits,
            f"-max_total_time={seconds}",
            "-print_final_stats=1",
            f"-artifact_prefix={WORK}/{name}-",
            str(found),
            str(CORPUS / name),
        ]
    )
    (WORK / f"{name}.log").write_text(output, encoding="utf-8")

    def number(pattern: str) -> int:
        """Return the last number after a text."""
        return int((re.findall(rf"{pattern}: *(\d+)", output) or ["0"])[-1])

    written = re.findall(r"Test unit written to (\S+)", output)
    repeat = shlex.join([*command, *written[-1:]]) if written else f"see {WORK / name}.log"
    executions = number("executed_units")
    new_inputs = number("new_units_added")
    return Result(name, executions, number("cov"), new_inputs, repeat if status else "")


def minimise(name: str) -> None:
    """Replace the corpus of a target by the smallest inputs that cover as much, with new ones."""
    corpus = CORPUS / name
    found = WORK / "corpus" / name
    with tempfile.TemporaryDirectory() as directory:
        sources = [str(path) for path in (corpus, found) if path.is_dir()]
        # The counters would keep inputs that only run the same code more often.
        options = ("-set_cover_merge=1", "-use_counters=0", f"-max_len={_LENGTH_MAX}")
        status, output = _run([*_command(name), *options, directory, *sources])
        if status:
            raise SystemExit(f"{name}: {output[-2000:]}")
        corpus.mkdir(parents=True, exist_ok=True)
        for path in corpus.iterdir():
            if _CHECKSUM.fullmatch(path.name):
                path.unlink()
        for path in Path(directory).iterdir():
            (corpus / path.name).write_bytes(path.read_bytes())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=60, help="time for all targets together")
    parser.add_argument("--only", nargs="+", choices=target_names(), help="run only these")
    parser.add_argument("--minimise", action="store_true", help="update the corpora afterwards")
    options = parser.parse_args()
    names = options.only or target_names()
    workers = os.cpu_count() or 1
    seconds = max(1, options.seconds * min(workers, len(names)) // len(names))
    WORK.mkdir(parents=True, exist_ok=True)
    print(f"{'target':14}{'executions':>12}{'coverage':>10}{'new inputs':>12}  result", flush=True)
    failed = False
    with ThreadPoolExecutor(workers) as pool:
        for each in pool.map(lambda name: fuzz(name, seconds), names):
            failed |= bool(each.command)
            numbers = f"{each.executions:12}{each.coverage:10}{each.new_inputs:12}"
            result = f"FAILED: {each.command}" if each.command else "ok"
            print(f"{each.name:14}{numbers}  {result}", flush=True)
        if options.minimise:
            list(pool.map(minimise, names))
    sys.exit(failed)


if __name__ == "__main__":
    main()
