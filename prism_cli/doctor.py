"""`prismctl doctor`: checks whether this machine can run Prism, and says how to fix problems."""

import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final, Literal

import psutil
import typer
from prism.node.v1 import node_pb2

from prism_cli.command import command
from prism_cli.local.cluster import ClusterError, base_variable
from prism_cli.local.start import Ports
from prism_cli.settings import Format, Settings
from prism_cli.terminal.errors import EXIT_FAILED
from prism_cli.terminal.output import Column, spinner, write_list
from prism_client.aio.operations.cluster import get_cluster
from prism_client.aio.operations.nodes import list_nodes
from prism_client.sync.client import Client
from prism_contract.addresses import parse_address
from prism_contract.errors import PrismError

Status = Literal["OK", "WARNING", "CRITICAL"]
#: A program that does not end in this time counts as broken.
_PROGRAM_TIMEOUT_S: Final = 10.0
#: `prism-agent --probe` starts a sandbox of each runtime.
_PROBE_TIMEOUT_S: Final = 60.0
#: Timeout for calls to an API that may not answer, unless --request-timeout is given.
_API_TIMEOUT_S: Final = 2.0
_AGENT: Final = "prism-agent"


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one check."""

    name: str
    status: Status
    message: str


@command("doctor", examples=["prismctl doctor", "prismctl doctor -o json"])
def doctor(settings: Settings) -> None:
    """Check whether this machine can run sandboxes, and whether the cluster answers.

    Checks isolation, resource limits, required programs and ports. The exit status is 1 if
    something is missing that prism-agent needs, or if the configured cluster cannot be used.
    """
    # The API check and the test sandboxes can each take seconds, so they run concurrently.
    with spinner("checking this machine"), ThreadPoolExecutor(1) as thread:
        api = thread.submit(api_check, settings)
        checks = list(machine_checks())
        if sys.platform == "linux":
            checks += runtime_checks(settings)
            if all(check.name != "runtime vm" for check in checks):
                checks.append(_unused_vm_check())
        checks.append(api.result())
    items: list[Any] = list(checks)
    if settings.format in (Format.JSON, Format.YAML):
        items = [asdict(check) for check in checks]
    write_list(
        settings.format,
        items,
        [
            Column("CHECK", lambda check: check.name),
            Column("STATUS", lambda check: check.status),
            Column("FOUND", lambda check: check.message),
        ],
        lambda check: str(check.name),
    )
    if any(check.status == "CRITICAL" for check in checks):
        raise typer.Exit(EXIT_FAILED)


def machine_checks() -> Iterator[Check]:
    """Yield the checks of this machine."""
    yield _system_check()
    yield _python_check()
    if sys.platform != "linux":
        return
    yield _namespace_check()
    yield _image_check()
    yield _network_check()
    yield _cgroup_check()
    yield _seccomp_check()
    yield from port_checks()


def port_checks() -> Iterator[Check]:
    """Yield the checks of the ports that the first control node and agent of `up` would use."""
    try:
        ports = Ports(base_variable())
    except ClusterError as error:
        yield Check("ports", "WARNING", str(error))
        return
    yield _port_check(ports.raft(0), "prismd --raft")
    yield _port_check(ports.api(0), "prismd --api")
    yield _port_check(ports.control_metrics(0), "prismd --metrics")
    yield _port_check(ports.node(0), "prism-agent --listen")
    yield _port_check(ports.agent_metrics(0), "prism-agent --metrics")


def _system_check() -> Check:
    if sys.platform != "linux":
        return Check("system", "OK", f"{sys.platform}: only for clients; the daemons need Linux")
    system = os.uname()
    return Check("system", "OK", f"Linux {system.release}, {system.machine}")


def _python_check() -> Check:
    version = ".".join(map(str, sys.version_info[:3]))
    return Check("python3", "OK", f"{version} at {sys.executable}")


def _namespace_check() -> Check:
    name = "user namespaces"
    result = _run(["unshare", "--user", "--map-root-user", "--pid", "--fork", "true"])
    if result.returncode == 0:
        return Check(name, "OK", "a process was started in new namespaces")
    reason = result.stderr.strip() or f"exit status {result.returncode}"
    for setting, bad, good in (
        ("user.max_user_namespaces", "0", "100000"),
        ("kernel.unprivileged_userns_clone", "0", "1"),
        ("kernel.apparmor_restrict_unprivileged_userns", "1", "0"),
    ):
        if _read(f"/proc/sys/{setting.replace('.', '/')}").strip() == bad:
            return Check(name, "CRITICAL", f"{reason}; as root: sysctl -w {setting}={good}")
    return Check(name, "CRITICAL", f"{reason}; see the kernel log")


def _image_check() -> Check:
    if sys.platform != "linux":
        raise NotImplementedError
    loaded = _read("/proc/filesystems").split()
    modules = _read(f"/lib/modules/{os.uname().release}/modules.dep")
    missing = [it for it in ("erofs", "fuse") if it not in loaded and f"/{it}.ko" not in modules]
    if os.geteuid() != 0:
        return Check("images", "OK", "without root, images are downloaded in full and unpacked")
    if missing:
        absent = " and ".join(missing)
        message = f"the kernel lacks {absent}, so images are downloaded in full and unpacked"
        return Check("images", "WARNING", message)
    return Check("images", "OK", "images are loaded on demand")


def _network_check() -> Check:
    path = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"
    packages = {"ip": "iproute2", "nft": "nftables"}
    missing = [each for name, each in packages.items() if shutil.which(name, path=path) is None]
    if missing:
        message = (
            "sandboxes cannot have a network, and compose files do not work; as root: "
            f"apt-get install {' '.join(missing)}"
        )
        return Check("network tools", "WARNING", message)
    return Check("network tools", "OK", "ip and nft are installed")


def _cgroup_check() -> Check:
    controllers = _read("/sys/fs/cgroup/cgroup.controllers").split()
    wanted = {"cpu", "memory", "pids"}
    if wanted <= set(controllers):
        own = _read("/proc/self/cgroup").rpartition("0::")[2].strip()
        places = [Path(f"/sys/fs/cgroup{each}/cgroup.procs") for each in ("", own)]
        # prism-agent asks the systemd manager of its user for a cgroup.
        places += Path("/sys/fs/cgroup/user.slice").glob("*/user@*.service/cgroup.procs")
        if any(os.access(place, os.W_OK) for place in places):
            return Check("cgroups", "OK", f"v2 with {' '.join(controllers)}")
        advice = "run prism-agent as root, or in a cgroup of its own (systemd: Delegate=yes)"
        return Check("cgroups", "WARNING", f"v2, not writable for this user; {advice}")
    v1_controllers = {
        line.split()[0]
        for line in _read("/proc/cgroups").splitlines()
        if not line.startswith("#") and line.split()[1] != "0"
    }
    if wanted <= v1_controllers:
        writable = os.access("/sys/fs/cgroup/memory", os.W_OK)
        if writable:
            return Check("cgroups", "OK", "v1 with cpu memory pids")
        return Check(
            "cgroups", "WARNING", "v1, not writable for this user; run prism-agent as root"
        )
    missing = " ".join(sorted(wanted - set(controllers) - v1_controllers))
    return Check(
        "cgroups", "WARNING", f"no controller for {missing}; these limits are not enforced"
    )


def _seccomp_check() -> Check:
    import ctypes

    for name in ("libseccomp.so.2", "libseccomp.so"):
        try:
            ctypes.CDLL(name)
        except OSError:
            continue
        return Check("libseccomp", "OK", name)
    return Check("libseccomp", "WARNING", "not found; install the system package libseccomp2")


def _port_check(port: int, flag: str) -> Check:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
            probe.listen(1)
        except OSError as error:
            program = flag.partition(" ")[0]
            if _listens(program, port):
                return Check(f"port {port}", "OK", f"{program} listens already")
            return Check(
                f"port {port}",
                "WARNING",
                f"{error.strerror}; if Prism does not run already, use another port for {flag}",
            )
    return Check(f"port {port}", "OK", f"free for {flag}")


def _listens(program: str, port: int) -> bool:
    """Return whether a process of a program listens on a TCP port of this machine."""
    try:
        listening = (each for each in psutil.net_connections("tcp") if each.status == "LISTEN")
    except psutil.AccessDenied:
        return False
    owners = {each.pid for each in listening if each.laddr and each.laddr.port == port}
    running = _processes_of(program)
    # psutil reports None as the pid of a socket that belongs to another user.
    return bool(running and owners & {None, *running})


def _processes_of(program: str) -> set[int]:
    """Return the process ids of a program. Its name may be argv[1], after an interpreter."""
    return {
        each.pid
        for each in psutil.process_iter(["cmdline"])
        if program in map(os.path.basename, (each.info["cmdline"] or ())[:2])
    }


def runtime_checks(settings: Settings) -> Iterator[Check]:
    """Yield a check for each runtime, from the report of the local node or from a new probe.

    A new probe takes seconds, because it starts sandboxes.
    """
    node = _find_own_node(settings)
    if node is None:
        yield from probe_checks()
        return
    ready = any(each.ready for each in node.runtimes)
    for each in node.runtimes:
        check = _runtime_check(each.name, each.ready, each.version, each.message, ready)
        yield replace(check, message=f"{check.message}, as node {node.name} says")


def _unused_vm_check() -> Check:
    """Report this machine's support for a runtime that nodes probe only on request."""
    qemu = "QEMU" if shutil.which("qemu-system-x86_64") else "no QEMU"
    kvm = "a /dev/kvm, which is not tested" if os.path.exists("/dev/kvm") else "no /dev/kvm"
    advice = "to offer it, see --vm-accelerator of prism-agent"
    return Check("runtime vm", "OK", f"not enabled; this machine has {qemu} and {kvm}; {advice}")


def _find_own_node(settings: Settings) -> node_pb2.Node | None:
    """Return the connected node whose agent runs on this machine; None if there is none."""
    if not _processes_of(_AGENT):
        return None
    with suppress(PrismError), Client(_with_short_timeout(settings).client_config()) as client:
        for node in client.run(list_nodes):
            address = parse_address(node.address, "address")
            is_here = _is_own_host(address.host) and _listens(_AGENT, address.port)
            if node.state == node_pb2.NODE_STATE_READY and is_here:
                return node
    return None


def _is_own_host(host: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind((host, 0))
    except OSError:
        return False
    return True


def probe_checks() -> Iterator[Check]:
    """Yield a check for each runtime, by running `prism-agent --probe`, which prints JSON lines."""
    path = find_agent()
    if path is None:
        yield Check("prism-agent", "WARNING", "not found next to prismctl or in PATH")
        return
    probed = _run([path, "--probe"], _PROBE_TIMEOUT_S)
    runtimes = [one for one in map(_json_object, probed.stdout.splitlines()) if one]
    if not runtimes:
        lines = probed.stderr.strip().splitlines()
        why = lines[-1] if lines else f"exit status {probed.returncode}"
        yield Check("prism-agent", "CRITICAL", f"{path} --probe lists no runtimes: {why}")
        return
    ready = any(one.get("ready") and "programs" in one.get("capabilities", ()) for one in runtimes)
    for one in runtimes:
        yield _runtime_check(
            one.get("name", "?"),
            bool(one.get("ready")),
            one.get("version") or "",
            one.get("message") or "",
            ready,
        )


def _runtime_check(name: str, ready: bool, version: str, message: str, any_ready: bool) -> Check:
    words = "; ".join(filter(None, (version, message)))
    status: Status = "OK" if ready else "WARNING" if any_ready else "CRITICAL"
    if ready and name == "gvisor" and message:  # it has a message only for an old release
        status = "WARNING"
    state = "ready" if ready else "not ready"
    return Check(f"runtime {name}", status, f"{state}: {words}" if words else state)


def find_agent() -> str | None:
    """Return the path of prism-agent: next to prismctl, or else in PATH."""
    for directory in (Path(sys.argv[0]).resolve().parent, Path(sys.executable).parent):
        beside = directory / "prism-agent"
        if os.access(beside, os.X_OK) and beside.is_file():
            return str(beside)
    return shutil.which("prism-agent")


def api_check(settings: Settings) -> Check:
    """Check whether the API answers and the cluster is healthy."""
    source = None
    try:
        config = _with_short_timeout(settings).client_config()
        source = config.address_source
        with Client(config) as client:
            cluster = client.run(get_cluster)
            address = client.connection.address
    except PrismError as error:
        return Check("api", "WARNING" if source == "default" else "CRITICAL", error.message)
    if not cluster.leader_id:
        return Check("api", "WARNING", f"{address} answers, but the cluster has no leader")
    if cluster.warnings:
        return Check("api", "WARNING", f"{address} answers: {cluster.warnings[0]}")
    return Check("api", "OK", f"{address} answers, version {cluster.version}")


def _with_short_timeout(settings: Settings) -> Settings:
    """Return the settings for calls to an API that may not answer."""
    return replace(settings, request_timeout=settings.request_timeout or _API_TIMEOUT_S)


def _run(
    argv: list[str], timeout_s: float = _PROGRAM_TIMEOUT_S
) -> subprocess.CompletedProcess[str]:
    """Run a program without a shell. If it cannot run, the result has the error in stderr."""
    try:
        return subprocess.run(  # noqa: S603  (argv is ours, no shell)
            argv,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
            errors="replace",
            stdin=subprocess.DEVNULL,
        )
    except subprocess.TimeoutExpired:
        return subprocess.CompletedProcess(argv, 1, "", f"no answer within {timeout_s:g} s")
    except OSError as error:
        return subprocess.CompletedProcess(argv, 1, "", f"{argv[0]}: {error.strerror or error}")


def _json_object(line: str) -> dict[str, Any] | None:
    try:
        value = json.loads(line)
    except ValueError:
        return None
    return value if isinstance(value, dict) and "name" in value else None


def _read(path: str) -> str:
    try:
        return Path(path).read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError):
        return ""
