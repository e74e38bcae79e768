"""Runs agents on the machine of the control node: to try node groups, and for tests.

The administrator allows it with LOCAL_NODES_DIRECTORY, where the agents keep their data. Clients of
the API must not choose files and addresses of a control node, so the only options are `boot_s`, a
delay before each start that simulates a cloud, and the flags of `prism-agent` in `_OPTIONS`.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final

from prism_contract.numerals import parse_decimal, parse_integer
from prism_control.scaling.clouds.options import check_options
from prism_daemon_base.exposure import agent_environment

_DIRECTORY: Final = "LOCAL_NODES_DIRECTORY"
_OPTIONS: Final = (
    "boot_s", "cpu", "disk", "label", "max_starts", "memory", "runtime", "slots", "zone",
)  # fmt: skip
#: A stop fails if the agent still runs this long after SIGTERM.
_STOP_TIMEOUT_S: Final = 30.0
#: File in the directory of an agent with its command line.
_COMMAND: Final = "command.json"
_AGENT: Final = (sys.executable, "-P", "-c", "from prism_agent.main import main; main()")


def _pid(directory: Path) -> int:
    """Return the process id of an agent; 0 if it does not run."""
    try:
        pid = parse_integer((directory / "pid").read_bytes().strip())
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
    except (OSError, ValueError):
        return 0
    return pid if str(directory).encode() in command else 0


def _log_tail(directory: Path) -> str:
    """Return the last line of an agent's log."""
    log = directory / "log"
    lines = log.read_text(encoding="utf-8", errors="replace").split("\n") if log.exists() else ()
    return next((line for line in reversed(lines) if line), "it has written nothing")


def _start(directory: Path, given: dict[str, Any]) -> None:
    if _pid(directory):
        return
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    options = dict(given["options"])
    boot_s = parse_decimal(str(options.pop("boot_s", 0)))
    files = given.get("tls", {}).get(directory.name, {})
    for kind, text in files.items():
        (directory / f"{kind}.pem").write_text(text, encoding="ascii")
    agent = (
        *_AGENT,
        f"--name={directory.name}",
        f"--data-dir={directory}",
        f"--control={','.join(given['control'])}",
        "--listen=127.0.0.1:0",
        "--metrics=127.0.0.1:0",
        "--on-exit=delete",
        *(f"--tls-{kind}={directory}/{kind}.pem" for kind in files),
        *(f"--{key.replace('_', '-')}={value}" for key, value in options.items()),
    )
    (directory / _COMMAND).write_text(json.dumps(agent), encoding="ascii")
    _run_agent(directory, boot_s)


def _run_agent(directory: Path, boot_s: float) -> None:
    agent = json.loads((directory / _COMMAND).read_bytes())
    script = ("sh", "-c", 'sleep "$0"; exec "$@"', str(boot_s), *agent)
    flags = {name: value for name, value in os.environ.items() if name.startswith("PRISM_")}
    flags.pop("PRISM_TOKEN", None)
    environment = agent_environment(has_object_store="PRISM_OBJECT_STORE" in flags) | flags
    with (directory / "log").open("ab") as log:
        process = subprocess.Popen(  # noqa: S603
            script,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=environment,
            start_new_session=True,
        )
    (directory / "pid").write_text(str(process.pid), encoding="ascii")


def _stop(directory: Path) -> None:
    if not directory.exists():
        return
    _end(directory, signal.SIGTERM, "--purge")
    shutil.rmtree(directory, ignore_errors=True)


def _suspend(directory: Path) -> None:
    """End an agent and its sandboxes, and keep all files, as if its machine was turned off."""
    _end(directory, signal.SIGKILL, "--stop")  # after SIGTERM, it would delete its sandboxes


def _resume(directory: Path) -> None:
    if not _pid(directory) and (directory / _COMMAND).exists():
        _run_agent(directory, 0)


def _end(directory: Path, number: signal.Signals, flag: str) -> None:
    """End an agent with a signal, and then its sandboxes with a flag of prism-agent."""
    if pid := _pid(directory):
        os.kill(pid, number)
    end = time.monotonic() + _STOP_TIMEOUT_S
    while _pid(directory):
        if time.monotonic() > end:
            raise SystemExit(f"agent {directory.name} does not end")
        time.sleep(0.05)
    # An agent that was killed has left its sandboxes.
    purge = (*_AGENT, f"--data-dir={directory}", flag)
    with (directory / "log").open("ab") as log:
        if subprocess.call(purge, stdin=subprocess.DEVNULL, stdout=log, stderr=log):  # noqa: S603
            # Without its directory, the next attempt could not find them.
            raise SystemExit(
                f"agent {directory.name} may have left sandboxes: {_log_tail(directory)}"
            )


def main() -> None:
    """Carry out a command of `prism_control.scaling.provider`.

    `prismctl down` and `up` also use the commands `suspend` and `resume`.
    """
    given = json.load(sys.stdin)
    check_options(given["options"], _OPTIONS, ())
    if not os.environ.get(_DIRECTORY):
        raise SystemExit(
            "this control node does not run agents itself: to allow it for trials, set "
            f"{_DIRECTORY} in /etc/prism/prismd.env to a directory for their data"
        )
    parent = Path(os.environ[_DIRECTORY])
    if sys.argv[1] == "list":
        for each in parent.glob(f"{given['group']}-{'?' * 8}"):
            if _pid(each):
                print(each.name)
            else:
                print(f"{each.name} ended\n! prism-agent {each.name} has ended: {_log_tail(each)}")
        return
    for name in given["names"]:
        if sys.argv[1] == "start":
            _start(parent / name, given)
        else:
            {"stop": _stop, "suspend": _suspend, "resume": _resume}[sys.argv[1]](parent / name)


if __name__ == "__main__":
    main()
