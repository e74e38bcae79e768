"""Workloads that run code in real sandboxes through the SDK, and one that times prismctl."""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from statistics import median
from typing import Final

import psutil
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.bench.figures import Round, latencies_ms
from prism_cli.bench.load import run_concurrently
from prism_cli.bench.runner import Size, Workload
from prism_cli.bench.target import Target
from prism_cli.terminal.errors import CliError
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.commands import describe, open_stream
from prism_client.aio.operations.nodes import list_nodes
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.options import make_request
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.sync.event_loop import run

#: How many commands each part of the workload `commands` runs, unless the user sets a limit.
_COMMANDS: Final = 500
#: Its concurrent part runs this many commands at a time.
_COMMANDS_IN_FLIGHT: Final = 16
#: How many forks one round measures, unless the user sets a limit.
_FORKS: Final = 20
#: How often one round starts each prismctl command, unless the user sets a limit.
_STARTS: Final = 15
#: Number of bytes that are written to a sandbox before it is forked.
_FORK_DATA_BYTES: Final = 20_000_000
#: Starts a program in bwrap with the same namespaces and system directories as in Prism.
BWRAP: Final = (
    "bwrap", "--unshare-all", "--ro-bind", "/usr", "/usr", "--symlink", "usr/bin", "/bin",
    "--symlink", "usr/lib", "/lib", "--symlink", "usr/lib64", "/lib64", "--proc", "/proc",
    "--dev", "/dev", "--tmpfs", "/run", "--",
)  # fmt: skip
#: Starts /bin/true in gVisor, without a network.
_RUNSC: Final = ("--network=none", "--ignore-cgroups", "do", "/bin/true")
#: Directories to which deploy/fetch_gvisor.sh installs runsc.
_RUNSC_PATHS: Final = ("/usr/local/lib/prism/runsc", "~/.local/lib/prism/runsc")


def _time(work: Callable[[], object]) -> float:
    """Return the duration of a call in seconds."""
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def _run_program(*argv: str) -> None:
    """Run a program on this machine.

    Raises:
        CliError: The program failed.
    """
    done = subprocess.run(  # noqa: S603
        argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    if done.returncode != 0:
        raise CliError(f"{argv[0]} failed: {done.stderr.strip()}")


def _bare_command(target: Target, runtime: str) -> tuple[str, ...]:
    """Return a command that runs /bin/true in the runtime without Prism; () if it cannot run."""
    if runtime == "namespaces" and shutil.which("bwrap") is not None:
        return (*BWRAP, "/bin/true")
    if runtime == "gvisor" and os.geteuid() == 0:
        return _runsc_command(target)
    return ()


def _runsc_command(target: Target) -> tuple[str, ...]:
    """Return the command for gVisor, with the release and the platform that a node uses."""
    statuses = (each for node in target.client.run(list_nodes) for each in node.runtimes)
    status = next(each for each in statuses if each.name == "gvisor" and each.ready)
    # Only an old release has a message. Without its second flag, a current one leaves a mount.
    flags = ["--platform=systrap", "--gofer-network-namespace=new"]
    if status.message:
        flags = ["--platform=ptrace"]
    candidates = (os.environ.get("PRISM_RUNSC"), shutil.which("runsc"), *_RUNSC_PATHS)
    for path in map(os.path.expanduser, filter(None, candidates)):
        if os.access(path, os.X_OK):
            version = subprocess.check_output([path, "--version"], text=True)  # noqa: S603
            if status.version in version:
                return (path, *flags, *_RUNSC)
    return ()


def _call_api(target: Target, runtime: str) -> None:
    """Create a sandbox and run a command with two operations, and nothing else of the SDK."""

    async def call() -> None:
        connection = target.client.connection
        request = make_request("host", target.usual_options(runtime))
        sandbox = await sandboxes.create(connection, request)
        stream = await open_stream(
            SandboxRef(connection, sandbox.id), describe("true"), only_receives=True
        )
        ended = await stream.receive()
        if not isinstance(ended, pb.ExecExit) or ended.exit_code:
            raise CliError(f"a command failed in {sandbox.id}")

    run(call())


def _machine_cpu_s() -> float:
    """Return the CPU time that all programs of this machine have used."""
    times = psutil.cpu_times()
    return times.user + times.nice + times.system + times.irq + times.softirq


def first_command(target: Target, size: Size) -> Round:
    """Create sandboxes of each runtime, one after the other, and run a command in each."""
    figures: dict[str, float] = {}
    for runtime in sorted(target.runtimes() - {"fake"}):
        for name, value in _first_command(target, runtime, size.limit(30)).items():
            figures[f"{runtime}_{name}"] = value
    return Round(figures)


def _first_command(target: Target, runtime: str, count: int) -> dict[str, float]:
    """Measure the SDK, its operations and, on a local cluster, the bare runtime, alternately."""
    sdk = list[float]()
    api = list[float]()
    bare = list[float]()
    bare_argv = _bare_command(target, runtime) if target.is_local else ()
    for _ in range(count):
        if bare_argv:
            bare.append(_time(lambda: _run_program(*bare_argv)))
        api.append(_time(lambda: _call_api(target, runtime)))
        target.remove_run()
        started = time.perf_counter()
        with target.prism.create(**target.usual_options(runtime)) as sandbox:
            sandbox.exec("true", check=True)
            sdk.append(time.perf_counter() - started)
    figures = {**latencies_ms(sdk), "ratio_to_api": median(sdk) / median(api)}
    if bare:
        figures["ratio_to_bare"] = median(sdk) / median(bare)
    if target.is_local:
        figures["cpu_ms"] = _lifecycle_cpu_s(target, runtime, count) * 1e3
    return figures


def _lifecycle_cpu_s(target: Target, runtime: str, count: int) -> float:
    """Return the CPU time of the whole machine for a create, a command and a delete.

    A node removes a sandbox only after the delete call has returned, so the measurement continues
    until all sandboxes are removed.
    """
    target.remove_run()
    before_s = _machine_cpu_s()
    for _ in range(count):
        with target.prism.create(**target.usual_options(runtime)) as sandbox:
            sandbox.exec("true", check=True)
    target.remove_run()
    return (_machine_cpu_s() - before_s) / count


def _runtime(target: Target) -> str:
    """Return the runtime of workloads that use only one: `namespaces`, if a node has it."""
    runtimes = target.runtimes() - {"fake"}
    return "namespaces" if "namespaces" in runtimes else min(runtimes)


def at_once(
    default_count: int, use: Callable[[AsyncSandbox], Awaitable[object]]
) -> Callable[[Target, Size], Round]:
    """Return a workload that creates sandboxes at once, and uses each of them."""

    def work(target: Target, size: Size) -> Round:
        count = size.limit(default_count)
        options = target.options(_runtime(target))
        ids: list[str] = []

        async def start(_: int) -> None:
            sandbox = await target.async_prism.create(**options)
            await use(sandbox)
            ids.append(sandbox.id)

        started = time.perf_counter()
        run(run_concurrently(range(count), count, start))
        took_s = time.perf_counter() - started
        errors = target.count_errors(ids)
        return Round({"sandboxes_per_s": count / took_s, "took_s": took_s}, errors)

    return work


def commands(target: Target, size: Size) -> Round:
    """Run commands in a sandbox: one after the other, and then some at a time."""
    count = size.limit(_COMMANDS)
    with target.prism.create(**target.usual_options(_runtime(target))) as sandbox:
        took_s = [_time(lambda: sandbox.exec(["true"], check=True)) for _ in range(count)]

        async def run_many() -> None:
            async_sandbox = await target.async_prism.connect(sandbox.id)
            await run_concurrently(
                range(count),
                _COMMANDS_IN_FLIGHT,
                lambda _: async_sandbox.exec(["true"], check=True),
            )

        return Round(
            {"commands_per_s": count / _time(lambda: run(run_many())), **latencies_ms(took_s)}
        )


def fork(target: Target, size: Size) -> Round:
    """Fork a running sandbox, and run a command in the copy."""
    took_s = []
    with target.prism.create(**target.usual_options(_runtime(target))) as original:
        original.files.write("/opt/data", os.urandom(_FORK_DATA_BYTES))
        for _ in range(size.limit(_FORKS)):
            started = time.perf_counter()
            (copy,) = original.fork(history=0)
            copy.exec("true", check=True)
            took_s.append(time.perf_counter() - started)
            copy.delete()
    return Round(latencies_ms(took_s))


def prismctl(target: Target, size: Size) -> Round:
    """Measure `prismctl --help` and `prismctl exec`."""
    command = (sys.executable, "-m", "prism_cli")
    starts = range(size.limit(_STARTS))
    with target.prism.create(**target.options(_runtime(target))) as sandbox:
        api = f"--api={','.join(target.config.addresses)}"
        helps = [_time(lambda: _run_program(*command, "--help")) for _ in starts]
        scope = (f"--project={target.config.project}", f"--region={target.config.region}")
        argv = (*command, "exec", api, *scope, sandbox.name, "true")
        execs = [_time(lambda: _run_program(*argv)) for _ in starts]
    return Round({"help_ms": median(helps) * 1e3, "exec_ms": median(execs) * 1e3})


SANDBOXES: Final[Sequence[Workload]] = (
    Workload(
        "first-command",
        '`Sandbox.create()` and `exec("true")`, beside the API alone and the bare runtime',
        first_command,
        why_not=Target.why_no_code,
    ),
    Workload(
        "commands-at-once",
        "200 `AsyncSandbox.create()` at once, and a command in each",
        at_once(200, lambda sandbox: sandbox.exec("true", check=True)),
        why_not=Target.why_no_code,
    ),
    Workload(
        "sandboxes-at-once",
        "500 `AsyncSandbox.create()` at once, until all are READY",
        at_once(500, AsyncSandbox.info),
        why_not=Target.why_no_code,
    ),
    Workload(
        "commands",
        '`exec(["true"])` in a sandbox, one after the other and 16 at a time',
        commands,
        why_not=Target.why_no_code,
    ),
    Workload(
        "fork",
        "`fork()` of a running sandbox, and a command in the copy",
        fork,
        why_not=Target.why_no_code,
    ),
    Workload(
        "prismctl",
        "`prismctl --help` and `prismctl exec`",
        prismctl,
        why_not=Target.why_no_code,
    ),
)
