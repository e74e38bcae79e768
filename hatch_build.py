"""Build hook that compiles what is written in C into the package."""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

#: Each program with the folder of its sources.
PROGRAMS = {
    # The first process of every sandbox.
    "prism_agent/guest/supervisor/prism-supervisor": "prism_agent/guest/supervisor/src",
    # Connects a sandbox to other machines.
    "prism_agent/network/relay/prism-relay": "prism_agent/network/relay",
}
#: The same for libraries, with what they are linked to.
LIBRARIES = {
    "prism_daemon_base/grpc_server/http2/libprism-http2.so": (
        "prism_daemon_base/grpc_server/http2",
        "-lnghttp2",
    ),
    # Answers the kernel's reads of images.
    "prism_agent/data/chunks/reads/libprism-reads.so": ("prism_agent/data/chunks/reads", "-lc"),
    # Lets virtual machines share saved memory.
    "prism_agent/runtime/vm/preload/libprism-memory.so": ("prism_agent/runtime/vm/preload", "-lc"),
}
_FLAGS = ("-std=gnu11", "-Wall", "-Wextra", "-Werror", "-O2")
#: What the wheel for all systems leaves out. `prismctl cert` needs prism_daemon_base.
_DAEMON_PACKAGES = ("prism_control", "prism_agent", "prism_gateway")


class CustomBuildHook(BuildHookInterface[Any]):
    """Runs for wheels and for `pip install -e .`.

    On Linux, the wheel is specific to one platform. On other systems, and with
    PRISM_WHEEL=prismctl, it has only prismctl and the SDK, and fits all systems.
    """

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile everything, and mark the wheel as platform specific."""
        if self.target_name != "wheel":
            return
        if sys.platform != "linux" or os.environ.get("PRISM_WHEEL") == "prismctl":
            config = self.build_config.target_config
            config["packages"] = [it for it in config["packages"] if it not in _DAEMON_PACKAGES]
            for name in set(self.metadata.core.scripts) - {"prismctl"}:
                del self.metadata.core.scripts[name]
            return
        build_all(Path(self.root))
        build_data["artifacts"] += [f"/{path}" for path in (*PROGRAMS, *LIBRARIES)]
        build_data["pure_python"] = False
        build_data["tag"] = f"py3-none-{_platform()}"


def _platform() -> str:
    # The programs are linked statically, and the library needs no symbols of a new C library.
    # The compiler may be one for another processor.
    target = subprocess.check_output([*_compiler(), "-dumpmachine"], text=True)  # noqa: S603
    return f"linux_{target.partition('-')[0]}"


def _compiler() -> list[str]:
    return shlex.split(os.environ.get("CC", "cc"))


def build_all(root: Path) -> None:
    """Compile the programs and libraries of a source tree."""
    for program, sources in PROGRAMS.items():
        compile_sources(root / program, root / sources, "-static")
    for library, (sources, linked) in LIBRARIES.items():
        compile_sources(root / library, root / sources, "-shared", "-fPIC", linked)


def compile_sources(target: Path, sources: Path, *options: str) -> None:
    """Compile the C files of a folder, with $CC or cc."""
    compiler = _compiler()
    if shutil.which(compiler[0]) is None:
        raise SystemExit(
            f"prism: C compiler {compiler[0]} not found. Install one (Debian: apt install gcc "
            "libc6-dev libnghttp2-dev), or set CC to its path."
        )
    draft = target.with_name(f"{target.name}.partial")
    files = sorted(str(path) for path in sources.rglob("*.c"))
    # Libraries follow the files that use them.
    command = [*compiler, *_FLAGS, "-o", str(draft), *files, *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode != 0:
        raise SystemExit(
            f"prism: compiling {target.name} failed:\n{done.stdout}{done.stderr}"
            "On Debian and Ubuntu it needs: apt install gcc libc6-dev libnghttp2-dev"
        )
    # Sandboxes may be running the old program: it cannot be overwritten, but it can be replaced.
    draft.replace(target)


if __name__ == "__main__":
    build_all(Path(__file__).parent)
