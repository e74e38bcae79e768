"""Runs three control nodes, two agents and a gateway on this machine.

Uses only the standard library: as a script, it stops the cluster, also if the virtual environment
was deleted (`make down`). The pid and start time of each process are stored in RUN, so that `down`
stops exactly these processes.
"""

import base64
import contextlib
import functools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

ROOT = Path(__file__).resolve().parents[2]
#: Prism runs from a checkout, and not from a wheel or the Debian package.
IS_CHECKOUT = (ROOT / "deploy" / "install.sh").exists()
#: What users type before `up` and `down`.
RUNNER = "make" if IS_CHECKOUT else "prismctl"
_STATE = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"))
#: Sandboxes can read /usr, so the daemons refuse to keep their data there.
_IN_CHECKOUT = IS_CHECKOUT and not ROOT.is_relative_to("/usr")
#: Data, logs and process records. Set PRISM_RUN_DIR to run a second cluster.
RUN = Path(
    os.environ.get("PRISM_RUN_DIR") or (ROOT / ".run" if _IN_CHECKOUT else _STATE / "prism-cluster")
).absolute()
#: The programs of Prism. They are beside `prismctl`, of which users may call a symbolic link.
BIN = Path(sys.argv[0]).resolve().parent
if IS_CHECKOUT:
    BIN = ROOT / ".venv" / "bin"
elif not (BIN / "prismd").exists():  # python -m prism_cli
    BIN = Path(sys.executable).parent
#: The Python that has the packages of Prism.
PYTHON = str(BIN / "python3") if IS_CHECKOUT else sys.executable
CONTROL_NODES = 3
AGENTS_MAX = 16
START_TIMEOUT_S = 120.0
#: An agent that offers virtual machines first boots one.
VM_START_TIMEOUT_S = 180.0
STOP_TIMEOUT_S = 20.0
COMMAND_TIMEOUT_S = 60.0
#: The data of the agents that the cluster starts itself.
NODES = RUN / "nodes"
#: The registries that the agents may use, although their addresses are not public.
REGISTRIES = Path(
    os.environ.get("PRISM_REGISTRIES") or Path(__file__).with_name("registries.toml")
).absolute()
#: File in RUN with the key that encrypts secrets in the data of the control nodes.
SECRETS_KEY = "secrets.key"
#: An agent gives its sandboxes up to a minute to stop. Finding them takes time on a busy machine.
PURGE_TIMEOUT_S = 120.0
#: All daemons, in the order in which `status` lists them.
NAMES = (
    *(f"agent{j + 1}" for j in range(AGENTS_MAX)),
    "gateway",
    *(f"control{i + 1}" for i in range(CONTROL_NODES)),
)
#: Suffixes of the files in RUN for each daemon: data, record, unfinished record and log.
SUFFIXES = ("", ".json", ".partial", ".log")
#: Environment of the started programs. Variables that begin with PRISM_ are settings of this module
#: or of another cluster.
ENVIRONMENT = {k: v for k, v in os.environ.items() if not k.startswith("PRISM_")}
# The control nodes may start agents here.
ENVIRONMENT["LOCAL_NODES_DIRECTORY"] = str(NODES)
DEMO = "import platform\nprint('Hello from a Prism sandbox, Python', platform.python_version())"


class ClusterError(Exception):
    """An error that is printed as one line, without a traceback."""


@dataclass(frozen=True)
class Daemon:
    """A process of the cluster, its command line, and its ports."""

    name: str
    argv: tuple[str, ...]
    ports: tuple[tuple[str, int], ...]
    metrics: int


@dataclass(frozen=True)
class Ports:
    """The port numbers of the cluster. PRISM_PORT_BASE (`base`) changes all of them."""

    base: int | None

    def raft(self, number: int) -> int:
        """Return the Raft port of a control node."""
        return (4200 if self.base is None else self.base) + number

    def api(self, number: int) -> int:
        """Return the API port of a control node."""
        return (8008 if self.base is None else self.base + 10) + number

    def node(self, number: int) -> int:
        """Return the port of an agent."""
        return (7117 if self.base is None else self.base + 20) + number

    def control_metrics(self, number: int) -> int:
        """Return the port of a control node's metrics."""
        return 9420 + 2 * number if self.base is None else self.base + 30 + number

    def agent_metrics(self, number: int) -> int:
        """Return the port of an agent's metrics."""
        return 9421 + 2 * number if self.base is None else self.base + 40 + number

    def gateway(self) -> int:
        """Return the port of the gateway."""
        return 8080 if self.base is None else self.base + 50


def integer_variable(variable: str, default: int | None, least: int, most: int) -> int | None:
    """Return an environment variable as an integer.

    Raises:
        ClusterError: The value is not an integer from `least` to `most`.
    """
    text = os.environ.get(variable, "")
    if not text:
        return default
    if not text.isascii() or not text.isdigit() or not least <= int(text) <= most:
        raise ClusterError(f"{variable}: {text!r} is not a number from {least} to {most}")
    return int(text)


def vm_variable(default: str) -> str:
    """Return PRISM_VM: what runs virtual machines, or "off".

    Raises:
        ClusterError: It has another value.
    """
    text = os.environ.get("PRISM_VM") or default
    if text not in ("off", "kvm", "emulation"):
        raise ClusterError(f"PRISM_VM: {text!r} is not kvm, emulation or off")
    return text


def daemons(ports: Ports, agents: int, egress: int, vm: str) -> list[Daemon]:
    """Return all processes of the cluster, control nodes first."""
    join = ",".join(f"127.0.0.1:{ports.raft(i)}" for i in range(CONTROL_NODES))
    apis = ",".join(f"127.0.0.1:{ports.api(i)}" for i in range(CONTROL_NODES))
    found = []
    argv: tuple[str, ...]
    taken: tuple[tuple[str, int], ...]
    for i in range(CONTROL_NODES):
        name = f"control{i + 1}"
        argv = (
            str(BIN / "prismd"),
            f"--name={name}",
            f"--data-dir={RUN / name}",
            f"--raft=127.0.0.1:{ports.raft(i)}",
            f"--api=127.0.0.1:{ports.api(i)}",
            f"--metrics=127.0.0.1:{ports.control_metrics(i)}",
            f"--bootstrap-expect={CONTROL_NODES}",
            f"--join={join}",
            f"--secrets-key={RUN / SECRETS_KEY}",
            "--agent=false",
        )
        taken = (
            ("Raft", ports.raft(i)),
            ("API", ports.api(i)),
            ("metrics", ports.control_metrics(i)),
        )
        found.append(Daemon(name, argv, taken, ports.control_metrics(i)))
    for j in range(agents):
        name = f"agent{j + 1}"
        argv = (
            str(BIN / "prism-agent"),
            f"--name={name}",
            f"--data-dir={RUN / name}",
            f"--listen=127.0.0.1:{ports.node(j)}",
            f"--metrics=127.0.0.1:{ports.agent_metrics(j)}",
            f"--control={apis}",
            f"--registries={REGISTRIES}",
            *(["--egress"] if egress else []),
            *([] if vm == "off" else [f"--vm-accelerator={vm}"]),
        )
        taken = (("node API", ports.node(j)), ("metrics", ports.agent_metrics(j)))
        found.append(Daemon(name, argv, taken, ports.agent_metrics(j)))
    argv = (str(BIN / "prism-gateway"), f"--listen=127.0.0.1:{ports.gateway()}", f"--api={apis}")
    found.append(Daemon("gateway", argv, (("HTTP", ports.gateway()),), ports.gateway()))
    return found


# ── Files in RUN ─────────────────────────────────────────────────────────────────────────────────


def ownership_error(path: Path) -> str:
    """Return an error message that names the owner of a file."""
    try:
        owner = path.owner()
    except KeyError:  # The user id has no name.
        owner = f"user {path.stat().st_uid}"
    return f"{path} belongs to {owner}: run this as {owner}"


def read_settings() -> dict[str, Any] | None:
    """Return the settings of the existing cluster, or None if RUN is empty or does not exist.

    Raises:
        ClusterError: RUN belongs to another user, or contains files that `up` did not create.
    """
    try:
        if set(os.listdir(RUN)) <= {"settings.new"}:  # An interrupted `up` leaves this file.
            return None
    except FileNotFoundError:
        return None
    except PermissionError:
        raise ClusterError(ownership_error(RUN)) from None
    with contextlib.suppress(OSError, ValueError):
        settings = json.loads((RUN / "settings").read_text())
        if isinstance(settings, dict) and "base" in settings:
            return settings
    raise ClusterError(
        f"{RUN} contains files that `{RUNNER} up` did not create; "
        "set PRISM_RUN_DIR to a new directory, or delete this one"
    )


def write_settings(settings: dict[str, Any]) -> None:
    """Save the settings with fsync, because `down` needs them even after a crash."""
    with (RUN / "settings.new").open("w") as file:
        json.dump(settings, file)
        file.flush()
        os.fsync(file.fileno())
    os.replace(file.name, RUN / "settings")
    directory = os.open(RUN, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def create_secrets_key() -> None:
    """Create the key for secrets, unless there is one."""
    path = RUN / SECRETS_KEY
    if path.exists():
        return
    new = path.with_suffix(".new")
    new.touch(mode=0o600)
    new.write_bytes(base64.b64encode(os.urandom(32)) + b"\n")
    new.replace(path)


def base_variable() -> int | None:
    """Return PRISM_PORT_BASE. Raises a ClusterError if it is invalid."""
    return integer_variable("PRISM_PORT_BASE", None, 1024, 65535 - 100)


def port_base(kept: dict[str, Any] | None) -> int | None:
    """Return the base of the port numbers: PRISM_PORT_BASE, or the base of the existing cluster.

    Raises:
        ClusterError: PRISM_PORT_BASE differs from the base of the existing cluster.
    """
    wanted = base_variable()
    if kept is None or not existing_files():
        return wanted
    if wanted not in (None, kept["base"]):
        raise ClusterError(
            f"PRISM_PORT_BASE={wanted}: the cluster in {RUN} uses other ports; "
            f"unset the variable, or run `{RUNNER} down` first"
        )
    return cast("int | None", kept["base"])


def existing_files() -> list[Path]:
    """Return the existing files of the daemons in RUN, without the settings."""
    paths = (RUN / f"{name}{ending}" for name in NAMES for ending in SUFFIXES)
    return [path for path in (*paths, NODES) if os.path.lexists(path)]


def delete_links() -> None:
    """Delete the links by which this user's `prismctl` finds the tokens of the control nodes."""
    home = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"))
    links = home / "prism" / "control-nodes"
    with contextlib.suppress(OSError):  # The directories are missing, or have other files.
        for link in list(links.iterdir()):
            if link.resolve().is_relative_to(RUN.resolve()):
                link.unlink()
        links.rmdir()
        links.parent.rmdir()


def delete_files() -> None:
    """Delete the cluster's files. The settings are last: they mark RUN as created by `up`."""
    delete_links()
    (RUN / SECRETS_KEY).unlink(missing_ok=True)
    for path in existing_files():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    left = sorted(set(os.listdir(RUN)) - {"settings"})
    if left:
        # Without the settings, the next `up` would refuse to use the directory.
        print(f"The cluster is down. {RUN} was kept, because it contains {', '.join(left)}.")
        return
    (RUN / "settings").unlink()
    RUN.rmdir()
    print("The cluster is down, and its files are deleted.")


# ── Processes ────────────────────────────────────────────────────────────────────────────────────


def start_time(pid: int) -> str | None:
    """Return the start time of a process in clock ticks since boot, or None if it does not run."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    fields = stat.rpartition(")")[2].split()
    return None if fields[0] == "Z" else fields[19]


def running_pid(name: str) -> int | None:
    """Return the pid of a daemon, or None if it does not run."""
    try:
        record = json.loads((RUN / f"{name}.json").read_text())
    except (OSError, ValueError):
        return None
    return record["pid"] if start_time(record["pid"]) == record["start_time"] else None


def started_daemons() -> list[str]:
    """Return the names of the daemons that `up` has started."""
    return [name for name in NAMES if (RUN / f"{name}.json").exists()]


def running_daemons() -> list[str]:
    """Return the names of the daemons that run."""
    return [name for name in NAMES if running_pid(name) is not None]


def check_ports(wanted: list[Daemon]) -> None:
    """Check that all ports are free.

    Raises:
        ClusterError: A port is in use.
    """
    for daemon in wanted:
        for what, port in daemon.ports:
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind(("127.0.0.1", port))
                except OSError as error:
                    raise ClusterError(
                        f"port {port} ({what} of {daemon.name}): {error.strerror}; free it, or "
                        f"use other ports: PRISM_PORT_BASE=15000 {RUNNER} up"
                    ) from None


def start(daemon: Daemon) -> None:
    """Start a daemon in its own session, and write its record."""
    with (RUN / f"{daemon.name}.log").open("ab") as log:
        process = subprocess.Popen(  # noqa: S603
            daemon.argv,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd=RUN,
            env=ENVIRONMENT,
            start_new_session=True,
        )
    record = {"pid": process.pid, "start_time": start_time(process.pid)}
    partial = RUN / f"{daemon.name}.partial"
    partial.write_text(json.dumps(record))
    partial.rename(RUN / f"{daemon.name}.json")


def wait_until(what: str, ready: Callable[[], bool], timeout_s: float) -> None:
    """Wait until `ready` returns True.

    Raises:
        ClusterError: The timeout expired.
    """
    ends = time.monotonic() + timeout_s
    while not ready():
        if time.monotonic() > ends:
            raise ClusterError(
                f"{what} was not ready within {timeout_s:.0f} s; see {RUN}/{what}.log"
            )
        time.sleep(0.05)


def is_ready(daemon: Daemon) -> bool:
    """Return whether a daemon reports that it is ready.

    Raises:
        ClusterError: The daemon has ended.
    """
    if running_pid(daemon.name) is None:
        log = (RUN / f"{daemon.name}.log").read_text(errors="replace").strip().splitlines()
        raise ClusterError(f"{daemon.name} ended: {log[-1] if log else 'its log is empty'}")
    try:
        url = f"http://127.0.0.1:{daemon.metrics}/readyz"
        # A proxy of the user cannot reach this machine's loopback address.
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            url, timeout=2
        ) as reply:
            return bool(reply.status == 200)
    except OSError:
        return False


def stop(name: str) -> None:
    """Stop a daemon with SIGTERM, and with SIGKILL if it does not stop in time.

    Raises:
        ClusterError: The daemon belongs to another user.
    """
    record = RUN / f"{name}.json"
    if os.geteuid() not in (0, record.stat().st_uid):
        raise ClusterError(ownership_error(record))
    pid = running_pid(name)
    if pid is None:
        return
    started = start_time(pid)
    with contextlib.suppress(ProcessLookupError):  # The process may end at any time.
        os.kill(pid, signal.SIGTERM)
        ends = time.monotonic() + STOP_TIMEOUT_S
        while start_time(pid) == started:
            if time.monotonic() > ends:
                print(f"  {name} does not stop; killing it", file=sys.stderr)
                os.kill(pid, signal.SIGKILL)
                ends = float("inf")
            time.sleep(0.02)


def stop_all(names: list[str], *, with_sandboxes: bool = False) -> list[str]:
    """Stop daemons at the same time, and return what went wrong.

    Args:
        names: The daemons.
        with_sandboxes: They are agents whose sandboxes are deleted.
    """
    problems = []

    def stop_one(name: str) -> None:
        try:
            stop(name)
            if with_sandboxes:
                delete_sandboxes(name)
        except ClusterError as error:
            problems.append(f"{name}: {error}")

    for name in names:
        print(f"  stopping {name}" + (" and its sandboxes" if with_sandboxes else ""))
    with ThreadPoolExecutor(len(NAMES)) as threads:
        list(threads.map(stop_one, names))
    return problems


def run(
    program: str, *arguments: str, timeout_s: float, text: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run a program of Prism with this standard input, and wait until it ends.

    Raises:
        ClusterError: The program is not installed, or does not end in time.
    """
    try:
        return subprocess.run(  # noqa: S603
            (str(BIN / program), *arguments),
            env=ENVIRONMENT,
            input=text,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
    except OSError as error:
        advice = "run `make install` first" if IS_CHECKOUT else "install Prism again"
        raise ClusterError(f"{BIN / program}: {error.strerror}; {advice}") from None
    except subprocess.TimeoutExpired:
        raise ClusterError(f"{program} did not end within {timeout_s:.0f} s; try again") from None


# ── Commands ─────────────────────────────────────────────────────────────────────────────────────


def up() -> None:
    """Start the daemons that do not run yet, and run code in a sandbox."""
    kept = read_settings()
    agents = integer_variable("PRISM_AGENTS", (kept or {}).get("agents"), 1, AGENTS_MAX) or 2
    ports = Ports(port_base(kept))
    egress = integer_variable("PRISM_EGRESS", (kept or {}).get("egress"), 0, 1) or 0
    vm_before = (kept or {}).get("vm", "off")
    vm = vm_variable(vm_before)
    all_daemons = daemons(ports, agents, egress, vm)
    if kept is not None and (egress, vm) != (kept.get("egress") or 0, vm_before):
        # The agents start again below. Their sandboxes keep running.
        started = set(started_daemons())
        names = [each.name for each in all_daemons if each.name in started]
        if problems := stop_all([name for name in names if name.startswith("agent")]):
            raise ClusterError("; ".join(problems))
    missing = [daemon for daemon in all_daemons if running_pid(daemon.name) is None]
    check_ports(missing)
    settings = {"base": ports.base, "agents": agents, "egress": egress, "vm": vm}
    if kept != settings:
        RUN.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_settings(settings)
    create_secrets_key()
    if not missing:
        print(f"The cluster already runs: {CONTROL_NODES} control nodes, {agents} agents.")
    # The gateway needs the token that a control node stores before it is ready.
    gateway = [daemon for daemon in all_daemons if daemon.name == "gateway"]
    timeout_s = START_TIMEOUT_S if vm == "off" else VM_START_TIMEOUT_S
    start_all([daemon for daemon in all_daemons if daemon not in gateway], missing, timeout_s)
    start_all(gateway, missing, START_TIMEOUT_S)
    if vm != "off":
        check_vm(ports, vm)
    if integer_variable("PRISM_AUTOSCALE", 0, 0, 1):
        create_node_group(ports)
    run_demo(ports)


def check_vm(ports: Ports, vm: str) -> None:
    """Show with what the first agent runs virtual machines.

    Raises:
        ClusterError: It cannot run them.
    """
    done = run("prismctl", f"--api={api_addresses(ports)}", "node", "info", "agent1", "-o", "json",
               timeout_s=COMMAND_TIMEOUT_S)  # fmt: skip
    if done.returncode:
        raise ClusterError(f"cannot ask for the runtimes: {done.stderr.strip()}")
    (status,) = (each for each in json.loads(done.stdout)["runtimes"] if each["name"] == "vm")
    if not status.get("ready"):
        # Agents look for QEMU and the kernel only when they start.
        advice = f"after you have changed this, run: {down_command()}; PRISM_VM={vm} {RUNNER} up"
        if vm == "kvm":
            advice += "; without KVM, use PRISM_VM=emulation"
        raise ClusterError(f"virtual machines do not work here: {status['message']}; {advice}")
    print(f"Sandboxes with --runtime vm get {status['version']}.")


def create_node_group(ports: Ports) -> None:
    """Let the cluster start more agents on this machine when it needs them."""
    options = ("--option=slots=20", "--idle=30s", "--max=6")
    done = run("prismctl", f"--api={api_addresses(ports)}", "node-group", "create", "local",
               "--provider=local", *options, timeout_s=COMMAND_TIMEOUT_S)  # fmt: skip
    if done.returncode and "already" not in done.stderr:
        raise ClusterError(f"cannot create a node group: {done.stderr.strip()}")


def stop_node_group() -> None:
    """Stop the agents that the cluster has started itself."""
    names = [path.name for path in NODES.glob("*-????????")]
    if names:
        print("  stopping the agents of a node group")
        given = {"group": "local", "options": {}, "names": names}
        done = run(PYTHON, "-m", "prism_control.scaling.providers.local", "stop",
                   timeout_s=START_TIMEOUT_S, text=json.dumps(given))  # fmt: skip
        if done.returncode:
            raise ClusterError(f"node group: {done.stderr.strip()}")


def start_all(wanted: list[Daemon], missing: list[Daemon], timeout_s: float) -> None:
    """Start those daemons that are missing, and wait until all are ready."""
    for daemon in wanted:
        if daemon in missing:
            print(f"  starting {daemon.name:<9} " + ", ".join(f"{w} {p}" for w, p in daemon.ports))
            start(daemon)
    for daemon in wanted:
        wait_until(daemon.name, functools.partial(is_ready, daemon), timeout_s)


def api_addresses(ports: Ports) -> str:
    """Return the API addresses of the control nodes, separated by commas."""
    return ",".join(f"127.0.0.1:{ports.api(i)}" for i in range(CONTROL_NODES))


def run_demo(ports: Ports) -> None:
    """Create a sandbox, run code in it, and delete it, each through a different control node."""
    apis = [f"127.0.0.1:{ports.api(i)}" for i in range(CONTROL_NODES)]
    name = f"demo-{os.getpid()}"
    steps = (
        (apis[0], ("create", name)),
        (apis[1], ("exec", name, "python3", "-c", DEMO)),
        (apis[2], ("rm", "-f", name)),
    )
    print("\nCreating, using and deleting a sandbox, each through another control node:")
    for api, arguments in steps:
        shown = " ".join("…" if argument == DEMO else argument for argument in arguments)
        print(f"  $ prismctl --api={api} {shown}")
        done = run("prismctl", f"--api={api}", *arguments, timeout_s=COMMAND_TIMEOUT_S)
        if done.returncode != 0:
            raise ClusterError(f"the demo failed: {done.stderr.strip() or done.stdout.strip()}")
        if "exec" in arguments:
            print(f"    {done.stdout.strip()}")
    ctl = prismctl_command()
    where = (
        f"  export PRISM_API={','.join(apis)} PRISM_GATEWAY=http://localhost:{ports.gateway()}\n"
        if ports.base is not None
        else ""
    )
    console = f"http://localhost:{ports.gateway()}/ ({ctl} console signs you in)"
    key = f"$({ctl} token create e2b --role user -o name)"
    print(
        f"\nThe cluster is up. Try:\n{where}"
        f"  {ctl} info\n"
        f"  {ctl} node ls\n"
        f"  {ctl} run python3 -c 'print(6 * 7)'\n"
        f"  {ctl} create mine\n"
        f"  {ctl} exec mine sh -c 'uname -a; id'\n"
        f"  {ctl} ls\n"
        f"  curl http://127.0.0.1:{ports.control_metrics(0)}/metrics\n"
        f"To look at it in a browser: {console}\n"
        f"For programs that use E2B:\n"
        f"  export E2B_API_URL=http://127.0.0.1:{ports.gateway()}/e2b\n"
        f"  export E2B_SANDBOX_URL=http://127.0.0.1:{ports.gateway()}\n"
        f"  export E2B_API_KEY={key}\n"
        f"To stop the cluster and delete its data: {down_command()}"
    )


def prismctl_command() -> str:
    """Return what to type to run this installation's `prismctl`."""
    own, found = BIN / "prismctl", shutil.which("prismctl")
    if found and os.path.samefile(found, own):
        return "prismctl"
    return str(own.relative_to(Path.cwd()) if own.is_relative_to(Path.cwd()) else own)


def down() -> None:
    """Stop all daemons and delete their files. If one cannot be stopped, go on with the others."""
    kept = read_settings()
    if kept is None:
        print("No cluster is running.")
        return
    started = started_daemons()
    agents = [name for name in started if name.startswith("agent")]
    # Agents are first, so that they can still report to the control nodes.
    problems = stop_all(agents, with_sandboxes=True)
    problems += stop_all([name for name in started if name not in agents])
    try:
        stop_node_group()
    except ClusterError as error:
        problems.append(str(error))
    if problems:  # The files are kept, so that the next `down` can try again.
        raise ClusterError("; ".join(problems))
    print("  deleting the files of the cluster")
    delete_files()


def down_command() -> str:
    """Return what to type to stop this cluster."""
    return (f"PRISM_RUN_DIR={RUN} " if "PRISM_RUN_DIR" in os.environ else "") + f"{RUNNER} down"


def delete_sandboxes(name: str) -> None:
    """Delete the sandboxes of a stopped agent, which keep running without it.

    Raises:
        ClusterError: Some sandboxes could not be deleted.
    """
    done = run("prism-agent", f"--data-dir={RUN / name}", "--purge", timeout_s=PURGE_TIMEOUT_S)
    if done.returncode:
        raise ClusterError(f"some sandboxes were not deleted: {done.stderr.strip()}")


def processes() -> list[dict[str, Any]]:
    """Return the name, state, pid and log file of each daemon."""
    pids = {name: running_pid(name) for name in (started_daemons() if read_settings() else [])}
    return [
        {
            "name": name,
            "state": "RUNNING" if pid else "STOPPED",
            "pid": pid,
            "log": f"{RUN / name}.log",
        }
        for name, pid in pids.items()
    ]


if __name__ == "__main__":
    try:
        down()
    except (ClusterError, OSError) as problem:
        sys.exit(f"cluster: {problem}")
