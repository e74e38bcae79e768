"""Manages the files and processes of the local cluster that `start.py` starts, and stops it.

This module uses only the standard library, so that `make down` can run it as a script even if the
virtual environment was deleted. The pid and start time of each process are stored in RUN, so that
`down` stops exactly these processes.
"""

import contextlib
import json
import os
import shlex
import shutil
import signal
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, cast

ROOT = Path(__file__).resolve().parents[2]
#: Whether Prism runs from a checkout, and not from a wheel or the Debian package.
IS_CHECKOUT = (ROOT / "deploy" / "install.sh").exists()
#: The program that users type before `up` and `down`.
RUNNER = "make" if IS_CHECKOUT else "prismctl"
_STATE = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"))
#: Sandboxes can read /usr, so the daemons refuse to keep their data there.
_IN_CHECKOUT = IS_CHECKOUT and not ROOT.is_relative_to("/usr")
#: Data, logs and process records. Set PRISM_RUN_DIR to run a second cluster.
RUN = Path(
    os.environ.get("PRISM_RUN_DIR") or (ROOT / ".run" if _IN_CHECKOUT else _STATE / "prism-cluster")
).absolute()
#: The directory of Prism's programs, which are next to `prismctl`. The path is resolved, because
#: users may call `prismctl` through a symbolic link.
BIN = Path(sys.argv[0]).resolve().parent
if IS_CHECKOUT:
    BIN = ROOT / ".venv" / "bin"
elif not (BIN / "prismd").exists():  # python -m prism_cli
    BIN = Path(sys.executable).parent
#: The Python that has the packages of Prism.
PYTHON = str(BIN / "python3") if IS_CHECKOUT else sys.executable
#: The smallest number with which a cluster keeps its majority after one failure.
CONTROL_NODES = 3
#: The local cluster has names for this many agents (`NAMES`).
AGENTS_MAX = 16
#: How long to wait until daemons have started, and until the local node group has stopped.
START_TIMEOUT_S = 120.0
#: A daemon that still runs this long after SIGTERM is killed. Helper scripts have the same time.
STOP_TIMEOUT_S = 20.0
#: The data of the agents that the cluster starts itself.
NODES = RUN / "nodes"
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
#: Suffixes of the files in RUN for each daemon: data, record, unfinished record, log, variables.
SUFFIXES = ("", ".json", ".partial", ".log", ".variables")
#: Environment of the started programs. Variables that begin with PRISM_ are left out, except for
#: PRISM_RUNSC, which describes the machine. `variables.py` says which of them each daemon gets.
ENVIRONMENT = {
    k: v for k, v in os.environ.items() if k == "PRISM_RUNSC" or not k.startswith("PRISM_")
}
# The control nodes may start agents here.
ENVIRONMENT["LOCAL_NODES_DIRECTORY"] = str(NODES)
if sys.platform == "linux" and os.geteuid() == 0 and os.environ.get("SUDO_UID", "0") != "0":
    #: The user who has called this program with sudo.
    SUDO_UID: int | None = int(os.environ["SUDO_UID"])
    # With `sudo -E`, the daemons would create files of root in the home directory of that user.
    ENVIRONMENT["HOME"] = os.path.expanduser("~root")
else:
    SUDO_UID = None


class ClusterError(Exception):
    """An error that is printed as one line, without a traceback."""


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


# ── Files in RUN ─────────────────────────────────────────────────────────────────────────────────


def ownership_error(path: Path) -> str:
    """Return an error message that names the owner of a file."""
    try:
        owner = path.owner()
    except KeyError:  # The user id has no name.
        owner = f"user {path.stat().st_uid}"
    how = ", or with sudo" if owner == "root" else ""
    return f"{path} belongs to {owner}: run this as {owner}{how}"


def check_owner() -> None:
    """Raise a ClusterError unless this user may change the existing cluster."""
    if os.geteuid() not in (0, (RUN / "settings").stat().st_uid):
        raise ClusterError(ownership_error(RUN))


def check_private() -> None:
    """Raise a ClusterError if another user could put links into RUN, which `up` would follow."""
    status = RUN.stat()
    is_trusted = {status.st_uid, RUN.lstat().st_uid} <= {0, os.geteuid(), SUDO_UID}
    if not is_trusted or status.st_mode & stat.S_IWOTH:
        raise ClusterError(f"other users can write to {RUN}; set PRISM_RUN_DIR to a new directory")


def read_settings() -> dict[str, Any] | None:
    """Return the settings of the existing cluster, or None if RUN is empty or does not exist.

    Raises:
        ClusterError: RUN belongs to another user, or contains files that `up` did not create.
    """
    try:
        if set(os.listdir(RUN)) <= {"settings.new"}:  # An interrupted `up` leaves this file.
            return None
        with contextlib.suppress(FileNotFoundError, IsADirectoryError, ValueError):
            settings = json.loads((RUN / "settings").read_text())
            if isinstance(settings, dict) and "base" in settings:
                return settings
    except FileNotFoundError:
        return None
    except PermissionError:
        raise ClusterError(ownership_error(RUN)) from None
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


def base_variable() -> int | None:
    """Return PRISM_PORT_BASE. Raises a ClusterError if it is invalid."""
    return integer_variable("PRISM_PORT_BASE", None, 1024, 65535 - 100)


def port_base(settings: dict[str, Any] | None) -> int | None:
    """Return the base of the port numbers: PRISM_PORT_BASE, or the base of the existing cluster.

    Raises:
        ClusterError: PRISM_PORT_BASE differs from the base of the existing cluster.
    """
    wanted = base_variable()
    if settings is None or not existing_files():
        return wanted
    if wanted not in (None, settings["base"]):
        raise ClusterError(
            f"PRISM_PORT_BASE={wanted}: the cluster in {RUN} uses other ports; "
            f"unset the variable, or first delete the cluster: {delete_command()}"
        )
    return cast("int | None", settings["base"])


def existing_files() -> list[Path]:
    """Return the existing files of the daemons in RUN, without the settings."""
    paths = (RUN / f"{name}{ending}" for name in NAMES for ending in SUFFIXES)
    return [path for path in (*paths, NODES) if os.path.lexists(path)]


def share_with(uid: int) -> None:
    """Let a user see the state of root's cluster, and give the user copies of its tokens."""
    for name, login in _logins():
        script = 'mkdir -p "$0" && rm -f "$0/$1" && cat >"$0/$1"'
        if problem := _run_in_settings_of(uid, script, name, login):
            print(f"Only root can use the cluster: {problem}")
            return
    # The data directories and the key in it stay private.
    os.chown(RUN, -1, int(os.environ.get("SUDO_GID", "0")))
    RUN.chmod(0o750)


def _logins() -> Iterator[tuple[str, str]]:
    """Yield the name that `prismd` gives to its link, and the text of the file with its token."""
    for file in RUN.glob("control?/operator.json"):
        login = file.read_text()
        yield json.loads(login)["own"][0].replace(":", "-"), login


def _run_in_settings_of(uid: int, script: str, name: str, text: str = "") -> str | None:
    """Run a script as a user, with the user's directory for tokens in $0. Return its error.

    Root must not write there itself, because the user can replace any part of the path by a link.
    """
    import pwd  # Windows has no such module

    try:
        user = pwd.getpwuid(uid)
    except KeyError:
        return f"the user {uid} has no account"
    done = subprocess.run(  # noqa: S603
        ("/bin/sh", "-c", script, f"{user.pw_dir}/.config/prism/control-nodes", name),
        user=uid,
        group=user.pw_gid,
        extra_groups=(),
        umask=0o077,
        env={"PATH": os.defpath},
        input=text,
        capture_output=True,
        text=True,
        timeout=STOP_TIMEOUT_S,
        check=False,
    )
    return done.stderr.strip() if done.returncode else None


def delete_links() -> None:
    """Delete the links and copies by which `prismctl` finds the tokens of the control nodes."""
    if uid := (read_settings() or {}).get("shared_with"):
        for name, _ in _logins():
            _run_in_settings_of(uid, 'rm -f "$0/$1"; rmdir "$0" "${0%/*}"', name)
    default = "~root/.config" if SUDO_UID else "~/.config"
    home = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser(default))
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
    for name in (SECRETS_KEY, "secrets.new", "settings.new", "up.variables", "variables.new"):
        (RUN / name).unlink(missing_ok=True)
    for path in existing_files():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    remaining = sorted(set(os.listdir(RUN)) - {"settings"})
    if remaining:
        # Without the settings, the next `up` would refuse to use the directory.
        print(f"The cluster is down. {RUN} was kept, because it contains {', '.join(remaining)}.")
        return
    (RUN / "settings").unlink()
    with contextlib.suppress(OSError):  # RUN may be a symbolic link or a mount point.
        RUN.rmdir()
    print("The cluster is down, and its files are deleted.")


# ── Processes ────────────────────────────────────────────────────────────────────────────────────


def start_time(pid: int) -> str | None:
    """Return the start time of a process in clock ticks since boot, or None if it does not run."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(errors="replace")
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
    started = start_time(record["pid"])
    return record["pid"] if started and started == record["start_time"] else None


def started_daemons() -> list[str]:
    """Return the names of the daemons that `up` has started."""
    return [name for name in NAMES if (RUN / f"{name}.json").exists()]


def running_daemons() -> list[str]:
    """Return the names of the daemons that run."""
    return [name for name in NAMES if running_pid(name) is not None]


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
    with contextlib.suppress(ProcessLookupError):  # The process may end at any time.
        os.kill(pid, signal.SIGTERM)
        deadline = time.monotonic() + STOP_TIMEOUT_S
        while running_pid(name) == pid:
            if time.monotonic() > deadline:
                print(f"  {name} does not stop; killing it", file=sys.stderr)
                os.kill(pid, signal.SIGKILL)
                deadline = float("inf")
            time.sleep(0.02)


def stop_all(names: list[str]) -> list[str]:
    """Stop daemons concurrently, and return the error messages."""
    for name in names:
        print(f"  stopping {name}")
    return _for_each(names, stop)


def _for_each(names: list[str], action: Callable[[str], None]) -> list[str]:
    """Run an action for some daemons concurrently, and return the error messages."""
    problems = []

    def attempt(name: str) -> None:
        try:
            action(name)
        except (ClusterError, OSError) as error:
            problems.append(f"{name}: {error}")

    with ThreadPoolExecutor(len(NAMES)) as threads:
        list(threads.map(attempt, names))
    return problems


def run(
    program: str, *arguments: str, timeout_s: float, text: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run a program of Prism with this standard input, and wait until it ends.

    Raises:
        ClusterError: The program is not installed, or does not end in time.
    """
    # The project and the region in the user's context file belong to another cluster.
    overrides = {"PRISM_PROJECT": "", "PRISM_REGION": ""} if program == "prismctl" else {}
    try:
        return subprocess.run(  # noqa: S603
            (str(BIN / program), *arguments),
            env=ENVIRONMENT | overrides,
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


def change_node_group(verb: str) -> None:
    """Suspend, resume or stop the agents that the cluster has started itself.

    A stop deletes their data.
    """
    names = [path.name for path in NODES.glob("*-????????")]
    if names:
        print(f"  {'starting' if verb == 'resume' else 'stopping'} the nodes of a node group")
        request = {"group": "local", "options": {}, "names": names}
        done = run(
            PYTHON,
            "-P",  # do not import modules from the user's working directory
            "-m",
            "prism_control.scaling.providers.local",
            verb,
            timeout_s=START_TIMEOUT_S,
            text=json.dumps(request),
        )
        if done.returncode:
            raise ClusterError(f"node group: {done.stderr.strip()}")


def down(*, deletes_data: bool = False) -> None:
    """Stop all daemons and sandboxes. A failure to stop one does not skip the others."""
    settings = read_settings()
    if settings is None:
        print("No cluster is running.")
        return
    check_owner()
    if not deletes_data and (RUN / "settings").stat().st_uid != os.geteuid():
        # Root would write records of sandboxes that the owner's agents cannot read.
        raise ClusterError(f"the cluster in {RUN} runs without root: stop it without sudo")
    farewell = f"The cluster is down. Its data stays in {RUN}; to delete it: {delete_command()}"
    if not deletes_data and settings.get("is_down") and not running_daemons():
        print(farewell)  # This needs no prism-agent, which `make clean` may have deleted.
        return
    started = started_daemons()
    agents = [name for name in started if name.startswith("agent")]
    # Agents stop first, so that they can still report to the control nodes.
    problems = stop_all(agents)
    problems += stop_all([name for name in started if name not in agents])
    # Sandboxes are last. That can take so long that a leader would declare their nodes lost.
    if agents:
        print(f"  {'deleting' if deletes_data else 'stopping'} the sandboxes")
    problems += _for_each(agents, partial(end_sandboxes, deletes_data=deletes_data))
    try:
        change_node_group("stop" if deletes_data else "suspend")
    except ClusterError as error:
        problems.append(str(error))
    if problems:  # The files are kept, so that the next `down` can try again.
        raise ClusterError("; ".join(problems))
    if deletes_data:
        print("  deleting the files of the cluster")
        delete_files()
    else:
        write_settings({**settings, "is_down": True})  # until `up` writes its own settings
        print(farewell)


def down_command() -> str:
    """Return what to type to stop this cluster."""
    return _command("down", "PRISM_RUN_DIR")


def delete_command() -> str:
    """Return what to type to stop this cluster and delete its data."""
    return _command("delete-data" if IS_CHECKOUT else "down --delete-data", "PRISM_RUN_DIR")


def up_command(**changed: str) -> str:
    """Return what to type to start this cluster again, with some variables changed."""
    kept = ("RUN_DIR", "PORT_BASE", "AGENTS", "EGRESS", "VM", "REGISTRIES", "AUTOSCALE")
    return _command("up", *(f"PRISM_{name}" for name in kept), **changed)


def _command(verb: str, *variables: str, **changed: str) -> str:
    values = {**os.environ, "PRISM_RUN_DIR": str(RUN)}
    words = ["sudo"] if SUDO_UID else []
    shown = {name: values[name] for name in variables if name in os.environ} | changed
    words += [f"{name}={shlex.quote(value)}" for name, value in shown.items()]
    return " ".join((*words, RUNNER, verb))


def end_sandboxes(name: str, *, deletes_data: bool) -> None:
    """Stop or delete the sandboxes of a stopped agent, which outlive it.

    Raises:
        ClusterError: Some sandboxes remain.
    """
    flag, result = ("--purge", "deleted") if deletes_data else ("--stop", "stopped")
    done = run("prism-agent", f"--data-dir={RUN / name}", flag, timeout_s=PURGE_TIMEOUT_S)
    if done.returncode:
        raise ClusterError(f"some sandboxes were not {result}: {done.stderr.strip()}")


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
        down(deletes_data=sys.argv[1:] == ["--delete-data"])
    except (ClusterError, OSError) as problem:
        sys.exit(f"cluster: {problem}")
