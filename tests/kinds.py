"""The table of all kinds of tests: what each kind needs, and its short form for `.ci/run`.

The functions import the runners late, because this table is read before their packages are
installed.
"""

import os
import shlex
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from tests import parts

ROOT: Final = Path(__file__).parents[1]
#: Matches the progress of pytest after a failure, and the word that most runners print.
FAILURE: Final = r"^(\S+\.py )?[.sxX]*[FE][.sxXFE]*( +\[ *\d+%\])?$|\bFAILED\b"


class Short(NamedTuple):
    """A run of a kind that takes a few minutes."""

    #: The usual time on the reference machine of `durations.toml`, with the first installation.
    minutes: float
    #: Returns the variables for the Makefile that choose the sample of a seed.
    sample: Callable[[int], tuple[str, ...]] = lambda _: ()
    #: Matches the output after a failure. It decides if the run is stopped before its end.
    failure: str = FAILURE
    #: Whether it runs also on the other days, unless the tests that are due need its time.
    is_in_each_run: bool = False


class Kind(NamedTuple):
    """A target of the Makefile with its variables, and what it needs."""

    target: str
    #: Only against a hang, so it is far above the usual time.
    minutes_max: float
    variables: tuple[str, ...] = ()
    needs_root: bool = False
    needs_release: bool = False
    programs: tuple[str, ...] = ()
    #: Returns what else is missing; empty if nothing is.
    check: Callable[[], str] = str
    #: The short form, or why there is none. None if each run of CI has steps of this kind.
    short: Short | str | None = None
    #: A change of a path that begins with one of these selects the short form.
    paths: tuple[str, ...] = ()

    def missing(self) -> str:
        """Return why this machine cannot run it; empty if it can."""
        if self.needs_root and os.geteuid() != 0:
            return "needs root"
        if self.needs_release and not os.environ.get("RELEASE"):
            return "needs RELEASE=DIRECTORY with the files of a release"
        missing = [each for each in self.programs if not shutil.which(each)]
        return f"needs {missing[0]}" if missing else self.check()


def _kernel_missing() -> str:
    from prism_agent.runtime.vm.kernel import find_kernel

    return "" if find_kernel() else "needs a kernel: make vm-kernel"


def _compose_missing() -> str:
    from tests.compose import compare

    return compare.program_missing()


def _python_missing(provider: str) -> str:
    from tests.providers import run

    return "" if run.find_python(run.oldest_python(provider)) else run.missing_python(provider)


def _kubernetes_missing() -> str:
    from tests.kubernetes.node import missing_programs

    if missing := missing_programs():
        return f"needs {missing[0]} in KUBERNETES_PROGRAMS"
    return "" if os.environ.get("PRISM_IMAGE") else "needs PRISM_IMAGE"


def _some(names: Iterable[str], count: int, seed: int) -> str:
    """Return a sample as words for the shell, in the value of a variable of the Makefile."""
    return shlex.join(Random(seed).sample(sorted(names), count)).replace("$", "$$")


def _one_file(pattern: str) -> Callable[[int], tuple[str, ...]]:
    def sample(seed: int) -> tuple[str, ...]:
        files = (str(each.relative_to(ROOT)) for each in ROOT.glob(pattern))
        return (f"TESTS={_some(files, 1, seed)}",)

    return sample


def _seeded(*variables: str) -> Callable[[int], tuple[str, ...]]:
    return lambda seed: (*variables, f"SEED={seed}")


def _scenarios(seed: int) -> tuple[str, ...]:
    from tests.chaos.scenarios import SCENARIOS

    # The others run files of `make test-full`, which take minutes and have their own days.
    own = (each.name for each in SCENARIOS if not each.measures.startswith("the whole test"))
    return (f"ONLY={_some(own, 5, seed)}",)


def _provider(seed: int) -> tuple[str, ...]:
    from tests.providers.run import providers

    usable = (each for each in providers() if not _python_missing(each))
    return (f"PROVIDER={_some(usable, 1, seed)}",)


def _harness(seed: int) -> tuple[str, ...]:
    from tests.harnesses.episodes import HARNESSES

    usable = (it.name for it in HARNESSES if not (it.has_environment and _python_missing(it.name)))
    return (f"OPTIONS=--only {_some(usable, 1, seed)} --rounds calm on-during",)


def _mutants(seed: int) -> tuple[str, ...]:
    from tests.promises.table import read_promises
    from tests.sim.mutants import ALL

    # The other tests take minutes, or need more than the machine of CI has.
    files = parts.durations("quick")
    promises = [
        each.name
        for each in read_promises()
        if parts.is_quick(each.test) and each.test.partition("::")[0] in files
    ]
    simulated = (f"simulator: {each.title}" for each in ALL)
    return (f"ONLY={_some(promises, 8, seed)} {_some(simulated, 2, seed)}",)


def _fuzz_targets(seed: int) -> tuple[str, ...]:
    from tests.fuzz.run import target_names

    return ("SECONDS=40", f"ONLY={_some(target_names(), 4, seed)}")


_APT: Final = ("apt-get", "dpkg-deb")
_QEMU: Final = ("qemu-system-x86_64",)
_NO_RELEASE: Final = "it needs the files of a release"
#: The order gives each short form its day in the rotation, so add new kinds at the end.
#: The days with the longest test files have quick short forms.
KINDS: Final = (
    Kind("lint", 15),
    Kind("test", 20),
    Kind("test-full", 90),
    Kind("newcomer", 20, needs_root=True),
    Kind("compatibility", 30, needs_root=True),
    Kind(
        "chaos",
        60,
        needs_root=True,
        short=Short(3, _scenarios, r"^[\w-]+: (?!kept \().* \(\d+ s\)$"),
        paths=("tests/chaos/", "docs/failure-contract.md"),
    ),
    Kind("regions", 20, needs_root=True, short=Short(3), paths=("tests/regions/",)),
    Kind(
        "compare-compose",
        20,
        check=_compose_missing,
        # It has the default seed, so only a change can fail it. The full form takes other seeds.
        short=Short(0.4, lambda _: ("OPTIONS=--count 100",), is_in_each_run=True),
        paths=("tests/compose/", "prism_client/compose/", "prism_formats/yaml_nodes.py"),
    ),
    Kind(
        "kills",
        20,
        ("KILLS=50", "RUNTIME=both"),
        needs_root=True,
        short=Short(2, _seeded("KILLS=20", "RUNTIME=both")),
        paths=("prism_agent/reconciler/",),
    ),
    Kind(
        "vm",
        120,
        needs_root=True,
        programs=_QEMU,
        check=_kernel_missing,
        short=Short(4, _one_file("tests/integration/agent/suite/test_*.py")),
        paths=("prism_agent/runtime/vm/",),
    ),
    Kind(
        "vm-debian13",
        60,
        needs_root=True,
        programs=("mmdebstrap",),
        short="it installs a whole Debian with Prism before its first test",
    ),
    Kind(
        "providers",
        90,
        short=Short(4, _provider),
        paths=("tests/providers/", "prism_client/integrations/"),
    ),
    Kind(
        "harnesses",
        60,
        needs_root=True,
        programs=("docker", "ssh"),
        short=Short(4, _harness, r" sandboxes killed\n  "),
        paths=("tests/harnesses/",),
    ),
    Kind(
        "package-test",
        30,
        needs_root=True,
        programs=("dpkg-deb",),
        short=Short(5),
        paths=("tests/package/", "deploy/package/"),
    ),
    Kind(
        "clouds",
        45,
        short=Short(4, _one_file("tests/clouds/test_*.py")),
        paths=("tests/clouds/", "prism_control/scaling/"),
    ),
    Kind(
        "downloads",
        45,
        needs_root=True,
        programs=_APT,
        short=Short(5, _one_file("tests/downloads/test_uses.py")),
        paths=("tests/downloads/",),
    ),
    Kind(
        "compare-builds",
        60,
        needs_root=True,
        programs=_APT,
        short=Short(1.5, _seeded("OPTIONS=--count 20", "ONLY=generated"), "^=== "),
        paths=("tests/docker_parity/", "prism_formats/dockerfile/"),
    ),
    Kind(
        "compare-api",
        10,
        needs_root=True,
        programs=_APT,
        short=Short(1, failure="^  Docker: "),
        paths=("tests/docker_parity/", "prism_cli/docker/"),
    ),
    Kind(
        "suite",
        60,
        needs_root=True,
        programs=_APT,
        check=lambda: _python_missing("harbor"),
        short=Short(5, lambda _: ("OPTIONS=--rounds prism --attempts 1 --small-index",)),
        paths=("tests/suite/",),
    ),
    Kind(
        "nemesis",
        20,
        ("SECONDS=20",),
        needs_root=True,
        short=Short(1.5, _seeded("SECONDS=20"), "^NOT LINEARIZABLE|^traceback in "),
        paths=("tests/nemesis/", "prism_control/raft/", "prism_control/transport/"),
    ),
    Kind(
        "image-test",
        30,
        needs_root=True,
        programs=_APT,
        short=Short(5),
        paths=("tests/package/in_docker.py", "deploy/container/"),
    ),
    Kind(
        "install-test",
        60,
        needs_root=True,
        needs_release=True,
        programs=("mmdebstrap",),
        short=_NO_RELEASE,
    ),
    Kind(
        "upgrade-test",
        30,
        needs_root=True,
        needs_release=True,
        programs=("dpkg-deb",),
        short=_NO_RELEASE,
    ),
    Kind(
        "arm64",
        120,
        programs=("qemu-system-aarch64", "aarch64-linux-gnu-gcc", "mmdebstrap"),
        short="it installs a whole system for ARM64 before its first test",
    ),
    Kind(
        "sim",
        60,
        short=Short(1, _seeded("SEEDS=30")),
        paths=("tests/sim/", "prism_control/raft/", "prism_control/state/"),
    ),
    Kind(
        "cgroup2",
        75,
        needs_root=True,
        programs=_QEMU,
        short=Short(6, _one_file("tests/integration/agent/suite/test_pause.py")),
        paths=("tests/vm/", "prism_agent/linux/cgroup"),
    ),
    Kind(
        "systems",
        300,
        needs_root=True,
        programs=(*_QEMU, "mmdebstrap"),
        short="it installs a whole Debian with Prism before its first test",
    ),
    Kind(
        "kubernetes",
        45,
        needs_root=True,
        check=_kubernetes_missing,
        short="it needs the programs of Kubernetes, and an image of Prism",
    ),
    Kind("site-test", 20, short=Short(2.5), paths=("tests/site/", "deploy/site/")),
    Kind(
        "mutants",
        120,
        short=Short(3, _mutants, "SURVIVED|FAILS WITHOUT|THE CODE HAS|THE BUG STOPS|DOES NOT RUN"),
        paths=("tests/promises/",),
    ),
    Kind("fuzz", 45, ("SECONDS=30",), short=Short(3, _fuzz_targets), paths=("tests/fuzz/",)),
    Kind("soak", 20, needs_root=True, short=Short(5, is_in_each_run=True)),
    Kind(
        "logins",
        15,
        programs=("npm",),
        short=Short(1.5),
        paths=(
            "tests/logins/",
            "prism_control/api/login/",
            "prism_cli/access/provider.py",
            "prism_gateway/rest/logins.py",
        ),
    ),
)
