"""Compiles the targets in C, with sanitisers."""

import os
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests import needs
from tests.rigs.programs import run_program

FOLDER = Path(__file__).parent
ROOT = FOLDER.parents[1]
_RELAY = "prism_agent/network/relay"
_SUPERVISOR = "prism_agent/guest/supervisor/src"
#: Without warnings: gcc reports false ones for instrumented code.
_FLAGS = ("-std=gnu11", "-g", "-w", "-Dmain=program_main", "-fno-sanitize-recover=all")


@dataclass(frozen=True)
class _Program:
    """How a target is compiled.

    Attributes:
        linked: The files that it tests, without those that it includes.
        replaced: Functions of the system that it replaces by its own, with the prefix `fuzz_`.
        included: Names of files that `linked` matches, but that it includes or replaces.
    """

    linked: tuple[str, ...] = ()
    replaced: str = ""
    included: str = ""


PROGRAMS = {
    "bridge": _Program(
        (f"{_SUPERVISOR}/*.c", f"{_SUPERVISOR}/*/*.c"), "exit", "bridge.c channel.c streams.c"
    ),
    "chunk_reads": _Program(replaced="open"),
    "http2": _Program(),
    "packets": _Program(
        (f"{_RELAY}/*.c",),
        "accept4 getrandom getsockopt recv recvfrom send socket",
        "connector.c flows.c relay.c routes.c table.c",
    ),
    "port_frames": _Program(
        (f"{_SUPERVISOR}/forward.c", f"{_SUPERVISOR}/epoll.c", f"{_SUPERVISOR}/state.c"), "connect"
    ),
    "supervisor": _Program(
        (f"{_SUPERVISOR}/[!s]*.c", f"{_SUPERVISOR}/s[!u]*.c", f"{_SUPERVISOR}/*/*.c"),
        "epoll_wait exit fopen fork kill opendir pipe2 poll waitid waitpid",
    ),
    "system_files": _Program(
        (f"{_SUPERVISOR}/view/*.c", f"{_SUPERVISOR}/epoll.c", f"{_SUPERVISOR}/launcher/inside.c")
    ),
}


def compile_target(name: str, directory: Path, *, with_fuzzer: bool) -> Path:
    """Compile a target, and return its path.

    Args:
        name: The target's name.
        directory: Where to write it.
        with_fuzzer: Whether to link libFuzzer, which needs clang. Otherwise, the program takes
            paths of files, and runs the target for each.

    Raises:
        ProgramError: The compiler fails.
    """
    compiler = ["clang"] if with_fuzzer else shlex.split(os.environ.get("CC", "cc"))
    # The stored inputs take less time than an optimisation.
    options = (
        ["-O1", "-fsanitize=address,undefined,fuzzer"]
        if with_fuzzer
        else ["-fsanitize=address,undefined"]
    )
    program = directory / name
    found = PROGRAMS[name]
    files = [FOLDER / "targets" / f"{name}.c"]
    linked = [path for pattern in found.linked for path in sorted(ROOT.glob(pattern))]
    files += [path for path in linked if path.name not in found.included.split()]
    if not with_fuzzer:
        reader = directory / f"{name}.o"
        # On its own, because it needs the functions of the system.
        _run([*compiler, "-c", "-o", reader, FOLDER / "read_files.c"])
        files.append(reader)
    replaced = [f"-D{function}=fuzz_{function}" for function in found.replaced.split()]
    _run([*compiler, *_FLAGS, *options, *replaced, "-o", program, *files, "-lnghttp2"])
    return program


def has_sanitisers() -> bool:
    """Return whether the C compiler can link programs with sanitisers."""
    compiler = shlex.split(os.environ.get("CC", "cc"))
    command = [*compiler, "-fsanitize=address,undefined", "-x", "c", "-o", os.devnull, "-"]
    program = "int main(void) { return 0; }"
    try:
        done = subprocess.run(command, input=program, capture_output=True, text=True, check=False)
    except OSError:
        return False
    return done.returncode == 0


def _run(command: list[str | Path]) -> None:
    run_program(*command)


sanitisers = needs.Need("a C compiler with sanitisers", has_sanitisers, "apt-get install gcc")
