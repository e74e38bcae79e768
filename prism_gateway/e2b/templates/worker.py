"""The process that builds one template: `python -m prism_gateway.e2b.templates.worker`.

It reads `Setup` and `BuildJob` from its input, each as a line of JSON, and writes a `Message`
for each line of the build's output.
"""

import asyncio
import concurrent.futures.thread  # noqa: F401 - may be unreadable after `_restrict`
import encodings.idna  # noqa: F401 - may be unreadable after `_restrict`
import os
import re
import resource
import sys
import traceback
from pathlib import Path
from typing import IO, Any, Final

import msgspec

from prism_client.aio.building.build import BuildOptions, build_image
from prism_client.aio.connection import Connection
from prism_contract.errors import PrismError
from prism_contract.numerals import parse_integer
from prism_daemon_base.confinement.files import code_paths, restrict_paths
from prism_daemon_base.process import drop_privileges, end_with_parent, forbid_core_files
from prism_gateway.e2b.templates import records
from prism_gateway.e2b.templates.catalog import copy_image
from prism_gateway.e2b.templates.recipes import Recipe
from prism_gateway.e2b.templates.workers import (
    CPU_S,
    MEMORY_BYTES,
    BuildJob,
    Message,
    Setup,
)

#: A longer line of output is truncated.
_LINE_LENGTH_MAX: Final = 8192
#: Characters of the whole output of a build. Later output is dropped.
_OUTPUT_LENGTH_MAX: Final = 1024 * 1024
#: Lines of the output of a build. Later lines are dropped.
LINES_MAX: Final = 10_000
#: If the machine has no memory left, the kernel ends a worker, and not the gateway.
_OOM_SCORE: Final = "1000"
#: The gateway's requests get CPU time before builds.
_NICENESS: Final = 10
#: The files that libraries read to resolve host names and to verify certificates.
_NETWORK_FILES: Final = (
    "/dev/urandom",
    "/etc/gai.conf",
    "/etc/host.conf",
    "/etc/hosts",
    "/etc/nsswitch.conf",
    "/etc/pki/ca-trust",
    "/etc/resolv.conf",
    "/etc/ssl/cert.pem",
    "/etc/ssl/certs",
    "/usr/share/ca-certificates",
)
#: Matches the builder's output about Dockerfile instructions, which clients do not know.
_INSTRUCTION: Final = re.compile(r"\[[0-9]+/[0-9]+\] (cached: )?.*  \(line ([0-9]{1,9})\)")
_DURATION: Final = re.compile(r"\[[0-9]+/[0-9]+\] (took|failed after|keeping the files) .*")


class Output:
    """Sends the output of a build, with the steps of the client in place of instructions.

    Args:
        recipe: How the template is built.
        target: Where the messages go.
    """

    def __init__(self, recipe: Recipe, target: IO[bytes]) -> None:
        self._recipe = recipe
        self._target = target
        self._rest = ""
        self._step = self._count = self._length = 0

    def send(self, message: Message) -> None:
        """Send a message."""
        self._target.write(msgspec.json.encode(message) + b"\n")
        self._target.flush()

    def write(self, text: str) -> None:
        """Send the complete lines of a text, up to a limit for the whole build."""
        *lines, rest = (self._rest + text).split("\n")
        # A program can write forever without ending its line.
        self._rest = rest[:_LINE_LENGTH_MAX]
        for line in lines[: LINES_MAX - self._count]:
            message = line[:_LINE_LENGTH_MAX]
            if found := _INSTRUCTION.fullmatch(line):
                step = self._recipe.step_of(parse_integer(found[2]))
                if step == self._step:
                    continue
                self._step = step
                count = len(self._recipe.titles) - 1
                message = f"[{step}/{count}] {found[1] or ''}{self._recipe.titles[step]}"
            elif _DURATION.fullmatch(line):
                continue
            self._length += len(message)
            if self._length > _OUTPUT_LENGTH_MAX:
                return
            self._count += 1
            self.send(Message(line=message))

    def fail(self, error: PrismError) -> None:
        """Send why the build has failed, and at which step."""
        line = error.metadata.get("line")
        reason = error.message.removeprefix(f"line {line}: ")
        if output := getattr(error, "output", "").strip():
            reason = f"{reason}: {output}"
        step = self._recipe.step_of(parse_integer(line)) if line else 0
        self.send(Message(failure=reason[:_LINE_LENGTH_MAX], step=step))


def _restrict(gateway: int) -> None:
    """Set the resource limits of this process, and drop its privileges."""
    forbid_core_files()
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_S, CPU_S + 10))
    resource.setrlimit(resource.RLIMIT_FSIZE, (records.FILES_BYTES_MAX, records.FILES_BYTES_MAX))
    os.nice(_NICENESS)
    Path("/proc/self/oom_score_adj").write_text(_OOM_SCORE, encoding="ascii")
    drop_privileges()
    # Without root, this process keeps the gateway's user, who owns the log file and the token.
    restrict_paths([*code_paths(), *_NETWORK_FILES], [os.curdir])
    end_with_parent(gateway)


async def _build(connection: Connection, job: BuildJob, output: Output) -> None:
    root = Path.cwd()
    (root / "Dockerfile").write_text(job.recipe.dockerfile, encoding="utf-8")
    if job.recipe.files:
        # Files that a client has uploaded for another build of the template can be used too.
        own = await records.find_record(connection, job.build)
        others = await records.find_records(connection, job.template)
        await records.fetch_uploads(connection, [own, *others], job.recipe.files, root)
    options: BuildOptions = {
        "on_output": output.write,
        "cache": job.recipe.uses_cache,
        # The network of the gateway is not the client's.
        "downloads": False,
    }
    first, *more = job.images
    await build_image(connection, root, first, options, job.options)  # type: ignore[arg-type]
    for image in more:
        await copy_image(connection, first, image, job.options)  # type: ignore[arg-type]


def _abort_without_memory(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """End the process if a callback got no memory. Otherwise the build could wait forever."""
    if isinstance(context.get("exception"), MemoryError):
        os.abort()
    loop.default_exception_handler(context)


async def _run(connection: Connection, job: BuildJob, output: Output) -> None:
    asyncio.get_running_loop().set_exception_handler(_abort_without_memory)
    try:
        await _build(connection, job, output)
    except PrismError as error:
        output.fail(error)
    except MemoryError:
        os.abort()
    except Exception:  # noqa: BLE001 - the gateway's log gets it
        traceback.print_exc()
        output.fail(PrismError("internal error; see the log of the gateway"))
    else:
        output.send(Message(is_ready=True))


def main() -> None:
    """Build the template."""
    setup = msgspec.json.decode(sys.stdin.buffer.readline(), type=Setup)
    connection = Connection(setup.cluster)  # reads the files for TLS
    _restrict(setup.gateway)
    # All input from the client is read after this point.
    job = msgspec.json.decode(sys.stdin.buffer.readline(), type=BuildJob)
    asyncio.run(_run(connection, job, Output(job.recipe, sys.stdout.buffer)))
    os._exit(0)  # gRPC could wait for its threads


if __name__ == "__main__":
    main()
