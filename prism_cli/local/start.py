"""Starts three control nodes, two agents and a gateway on this machine: `prismctl up`."""

import base64
import contextlib
import functools
import http.client
import json
import os
import shlex
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from prism_cli.local.cluster import (
    AGENTS_MAX,
    BIN,
    CONTROL_NODES,
    ENVIRONMENT,
    RUN,
    RUNNER,
    SECRETS_KEY,
    START_TIMEOUT_S,
    SUDO_UID,
    ClusterError,
    change_node_group,
    check_owner,
    check_private,
    delete_command,
    down_command,
    integer_variable,
    port_base,
    read_settings,
    run,
    running_pid,
    share_with,
    start_time,
    started_daemons,
    stop_all,
    up_command,
    write_settings,
)
from prism_cli.local.missing import describe_missing
from prism_cli.local.variables import load_variables, read_variables, store_variables, variables_of

#: The timeout is longer, because an agent that offers virtual machines boots one when it starts.
VM_START_TIMEOUT_S = 180.0
#: Time limit of each prismctl command that `prismctl up` runs.
COMMAND_TIMEOUT_S = 60.0
#: The registries that the agents may use, although their addresses are not public.
REGISTRIES = Path(
    os.environ.get("PRISM_REGISTRIES") or Path(__file__).with_name("registries.toml")
).absolute()
DEMO = "import platform\nprint('Hello from a Prism sandbox, Python', platform.python_version())"


@dataclass(frozen=True)
class Daemon:
    """A process of the cluster, its command line, and its ports."""

    name: str
    argv: tuple[str, ...]
    ports: tuple[tuple[str, int], ...]
    metrics: int

    def select(self, variables: Mapping[str, str]) -> dict[str, str]:
        """Return those of the cluster's variables that this daemon gets."""
        return variables_of(Path(self.argv[0]).name, variables)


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
        return 7117 + number if self.base is None else self.base + 20 + _agent_offset(number)

    def control_metrics(self, number: int) -> int:
        """Return the port of a control node's metrics."""
        return 9420 + 2 * number if self.base is None else self.base + 30 + number

    def agent_metrics(self, number: int) -> int:
        """Return the port of an agent's metrics."""
        return 9421 + 2 * number if self.base is None else self.base + 40 + _agent_offset(number)

    def gateway(self) -> int:
        """Return the port of the gateway."""
        return 8080 if self.base is None else self.base + 50


def _agent_offset(number: int) -> int:
    """Return the offset of an agent's ports. A range has ten, so more agents follow the gateway."""
    return number if number < 10 else number + 30


def vm_variable(default: str) -> str:
    """Return PRISM_VM: the accelerator for virtual machines, or "off".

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
    result = []
    argv: tuple[str, ...]
    used_ports: tuple[tuple[str, int], ...]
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
        used_ports = (
            ("Raft", ports.raft(i)),
            ("API", ports.api(i)),
            ("metrics", ports.control_metrics(i)),
        )
        result.append(Daemon(name, argv, used_ports, ports.control_metrics(i)))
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
        used_ports = (("node API", ports.node(j)), ("metrics", ports.agent_metrics(j)))
        result.append(Daemon(name, argv, used_ports, ports.agent_metrics(j)))
    argv = (str(BIN / "prism-gateway"), f"--listen=127.0.0.1:{ports.gateway()}", f"--api={apis}")
    result.append(Daemon("gateway", argv, (("HTTP", ports.gateway()),), ports.gateway()))
    return result


def create_secrets_key() -> None:
    """Create the key for secrets, unless there is one."""
    path = RUN / SECRETS_KEY
    if path.exists():
        return
    new = path.with_suffix(".new")
    new.touch(mode=0o600)
    new.write_bytes(base64.b64encode(os.urandom(32)) + b"\n")
    new.replace(path)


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


def start(daemon: Daemon, variables: Mapping[str, str]) -> None:
    """Start a daemon in its own session, and write its record."""
    own = daemon.select(variables)
    store_variables(daemon.name, own)
    with (RUN / f"{daemon.name}.log").open("ab") as log:
        process = subprocess.Popen(  # noqa: S603
            daemon.argv,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd=RUN,
            env=ENVIRONMENT | own,
            start_new_session=True,
        )
    record = {"pid": process.pid, "start_time": start_time(process.pid)}
    partial = RUN / f"{daemon.name}.partial"
    partial.write_text(json.dumps(record))
    partial.rename(RUN / f"{daemon.name}.json")


def stop_outdated(
    all_daemons: list[Daemon], variables: Mapping[str, str], *, has_new_agent_flags: bool
) -> None:
    """Stop the daemons that run with other settings. Their sandboxes keep running.

    Raises:
        ClusterError: A daemon could not be stopped.
    """
    agents = []
    others = []
    for daemon in all_daemons:
        if running_pid(daemon.name) is None:
            continue
        is_outdated = load_variables(daemon.name) != daemon.select(variables)
        if daemon.name.startswith("agent"):
            if is_outdated or has_new_agent_flags:
                agents.append(daemon.name)
        elif is_outdated:
            others.append(daemon.name)
    # Agents stop first, so that they can still report to the control nodes.
    if problems := stop_all(agents) + stop_all(others):
        raise ClusterError("; ".join(problems))


def wait_until(what: str, ready: Callable[[], bool], timeout_s: float) -> None:
    """Wait until `ready` returns True.

    Raises:
        ClusterError: The timeout expired.
    """
    deadline = time.monotonic() + timeout_s
    while not ready():
        if time.monotonic() > deadline:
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
        connection = http.client.HTTPConnection("127.0.0.1", daemon.metrics, timeout=2)
        with contextlib.closing(connection):
            connection.request("GET", "/readyz")
            reply = connection.getresponse()
            reply.read()
            return reply.status == 200
    except (OSError, http.client.HTTPException):
        return False


def up() -> None:
    """Start the daemons that do not run yet, and run code in a sandbox."""
    stored_settings = read_settings()
    if stored_settings is not None:
        check_owner()
        if (RUN / "settings").stat().st_uid != os.geteuid():
            # An agent with root cannot take over the sandboxes of an agent without root.
            raise ClusterError(
                f"the cluster in {RUN} runs without root: first delete it with its data, "
                f"without sudo: {delete_command().removeprefix('sudo ')}"
            )
    agents = (
        integer_variable("PRISM_AGENTS", (stored_settings or {}).get("agents"), 1, AGENTS_MAX) or 2
    )
    for number in range(agents + 1, AGENTS_MAX + 1):
        if f"agent{number}" in started_daemons():
            raise ClusterError(
                f"PRISM_AGENTS={agents}: the cluster has agent{number}; for fewer nodes, first "
                f"delete the cluster: {delete_command()}"
            )
    ports = Ports(port_base(stored_settings))
    egress = integer_variable("PRISM_EGRESS", (stored_settings or {}).get("egress"), 0, 1) or 0
    vm_before = (stored_settings or {}).get("vm", "off")
    vm = vm_variable(vm_before)
    variables = read_variables(load_variables("up"))
    all_daemons = daemons(ports, agents, egress, vm)
    if stored_settings is not None:
        flags_before = (stored_settings.get("egress") or 0, vm_before)
        stop_outdated(all_daemons, variables, has_new_agent_flags=(egress, vm) != flags_before)
    missing = [daemon for daemon in all_daemons if running_pid(daemon.name) is None]
    check_ports(missing)
    settings = {"base": ports.base, "agents": agents, "egress": egress, "vm": vm}
    if shared_with := SUDO_UID or (stored_settings or {}).get("shared_with"):
        settings["shared_with"] = shared_with
    RUN.mkdir(mode=0o700, parents=True, exist_ok=True)
    check_private()
    if stored_settings != settings:
        write_settings(settings)
    create_secrets_key()
    if variables:
        print(f"The daemons get {', '.join(variables)}. An empty value removes a variable.")
    if not missing:
        print(f"The cluster already runs: {CONTROL_NODES} control nodes, {agents} nodes.")
    if all(daemon in missing for daemon in all_daemons):
        # Before the control nodes, which would remove an agent that does not run.
        change_node_group("resume")
    # The gateway needs the token that a control node stores before it is ready.
    gateway = [daemon for daemon in all_daemons if daemon.name == "gateway"]
    timeout_s = START_TIMEOUT_S if vm == "off" else VM_START_TIMEOUT_S
    start_all([it for it in all_daemons if it not in gateway], missing, variables, timeout_s)
    start_all(gateway, missing, variables, START_TIMEOUT_S)
    # Only now, so that the next `up` does not repeat a value that a daemon has refused.
    store_variables("up", variables)
    if SUDO_UID:
        share_with(SUDO_UID)
    runtimes = read_runtimes(ports)
    if vm != "off":
        check_vm(runtimes["vm"], vm)
    if integer_variable("PRISM_AUTOSCALE", 0, 0, 1):
        create_node_group(ports)
    run_demo(ports)
    if lines := list(describe_missing(runtimes)):
        print("", *lines, sep="\n")


def read_runtimes(ports: Ports) -> dict[str, Any]:
    """Return the statuses of the first agent's runtimes, by name.

    Raises:
        ClusterError: The cluster does not answer.
    """
    done = run(
        "prismctl",
        f"--api={api_addresses(ports)}",
        "node",
        "info",
        "agent1",
        "-o",
        "json",
        timeout_s=COMMAND_TIMEOUT_S,
    )
    if done.returncode:
        raise ClusterError(f"cannot ask for the runtimes: {done.stderr.strip()}")
    return {each["name"]: each for each in json.loads(done.stdout)["runtimes"]}


def check_vm(status: dict[str, Any], vm: str) -> None:
    """Print the version of the runtime vm, from its status.

    Raises:
        ClusterError: The agent cannot run virtual machines.
    """
    if not status.get("ready"):
        # Agents look for QEMU and the kernel only when they start.
        advice = f"after you have changed this, run: {down_command()}; {up_command(PRISM_VM=vm)}"
        if vm == "kvm":
            advice += "; without KVM, use PRISM_VM=emulation"
        raise ClusterError(f"virtual machines do not work here: {status['message']}; {advice}")
    print(f"Sandboxes with --runtime vm get {status['version']}.")


def create_node_group(ports: Ports) -> None:
    """Let the cluster start more agents on this machine when it needs them."""
    options = ("--option=slots=20", "--idle=30s", "--max=6")
    groups = ("prismctl", f"--api={api_addresses(ports)}", "node-group")
    done = run(
        *groups, "create", "local", "--provider=local", *options, timeout_s=COMMAND_TIMEOUT_S
    )
    if done.returncode and run(*groups, "info", "local", timeout_s=COMMAND_TIMEOUT_S).returncode:
        raise ClusterError(f"cannot create a node group: {done.stderr.strip()}")


def start_all(
    wanted: list[Daemon], missing: list[Daemon], variables: Mapping[str, str], timeout_s: float
) -> None:
    """Start those daemons that are missing, and wait until all are ready."""
    for daemon in wanted:
        if daemon in missing:
            print(f"  starting {daemon.name:<9} " + ", ".join(f"{w} {p}" for w, p in daemon.ports))
            start(daemon, variables)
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
            if "exec" in arguments:
                run("prismctl", f"--api={api}", "rm", "-f", name, timeout_s=COMMAND_TIMEOUT_S)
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
        f"To stop the cluster: {down_command()}"
    )


def prismctl_command() -> str:
    """Return what to type to run this installation's `prismctl`."""
    own = BIN / "prismctl"
    in_path = shutil.which("prismctl")
    # The Makefile adds .venv to PATH, which the user's shell may lack.
    if "MAKELEVEL" not in os.environ and in_path and os.path.samefile(in_path, own):
        return "prismctl"
    path = own.relative_to(Path.cwd()) if own.is_relative_to(Path.cwd()) else own
    return shlex.quote(f"{path.parent}/{path.name}")  # a shell looks for a bare name only in PATH
