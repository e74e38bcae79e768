"""Runs a target in Python with atheris: `python -m tests.fuzz.run_python NAME [OPTION]… [PATH]…`.

The options are those of libFuzzer.
"""

import importlib
import sys
from random import Random

import atheris

from tests.fuzz.cost import check_cost
from tests.fuzz.mutators import mutate

_PACKAGES = [
    "prism_agent", "prism_cli", "prism_client", "prism_contract", "prism_control", "prism_formats",
    "prism_gateway",
]  # fmt: skip


def _mutate(data: bytes, size_max: int, seed: int) -> bytes:
    random = Random(seed)
    if random.getrandbits(1):
        return mutate(data, size_max, random)
    # With a custom mutator, libFuzzer no longer prefers short inputs by itself.
    return atheris.Mutate(data, min(size_max, 2 * len(data) + 16))


@atheris.instrument_func
def _report_cost(fraction: float) -> None:
    """Report time as coverage, so that libFuzzer keeps slower inputs and mutates them further."""
    for _ in range(int(fraction * 255)):  # libFuzzer counts the iterations in one byte
        pass


def main() -> None:
    _, name, *options = sys.argv
    with atheris.instrument_imports(include=_PACKAGES):
        target = importlib.import_module(f"tests.fuzz.targets.{name}")
    slowest = 0.0

    def run(data: bytes) -> None:
        nonlocal slowest
        fraction = check_cost(target.run, data)
        _report_cost(fraction)
        if fraction > slowest:
            slowest = fraction
            print(f"slowest input: {fraction:.0%} of its time limit", file=sys.stderr)

    # libFuzzer runs this text in a shell when it minimises a corpus.
    command = f"{sys.executable} -m tests.fuzz.run_python {name}"
    # Prefer fast inputs. Otherwise, the long results of repetitions take nearly all the time.
    options.insert(0, "-entropic_scale_per_exec_time=1")
    atheris.Setup([command, *options], run, custom_mutator=_mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
