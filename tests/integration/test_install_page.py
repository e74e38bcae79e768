"""The recipe of docs/operations/install.md leads to three machines with a backup.

Directories in each machine's home take the place of those of the package, and the test takes the
place of systemd and scp. tests/package tests the package itself.
"""

import json
import shlex
from pathlib import Path

import pytest

from tests import needs
from tests.rigs.machines import Machine, machines
from tests.rigs.programs import ROOT
from tests.rigs.runbooks import commands
from tests.rigs.waiting import wait_for

pytestmark = [needs.root, needs.programs("openssl"), pytest.mark.timeout(300)]

#: Each directory of the package, and its place in a machine's home.
_DIRECTORIES = {
    "/etc/prism": "etc",
    "/etc/cron.d": "cron.d",
    "/var/backups": "backups",
    "/var/lib/prism-agent": "prism-agent-data",
    "/var/lib/prism": "prism-data",
}


def _at_home(text: str, home: Path) -> str:
    for directory, own in _DIRECTORIES.items():
        text = text.replace(directory, str(home / own))
    return text


def _install(machine: Machine) -> None:
    machine.run("mkdir etc cron.d backups")
    machine.run("umask 077; openssl rand -base64 32 >etc/secrets.key")
    for file in ROOT.glob("deploy/systemd/*.env"):
        (machine.home / "etc" / file.name).write_text(_at_home(file.read_text(), machine.home))


def _start(machine: Machine, unit: str) -> None:
    """Start a daemon with the variables of its unit and of its file of settings."""
    service = (ROOT / f"deploy/systemd/{unit}.service").read_text().splitlines()
    lines = [it.removeprefix("Environment=") for it in service if it.startswith("Environment=")]
    lines += (machine.home / f"etc/{unit}.env").read_text().splitlines()
    variables = [_at_home(line, machine.home) for line in lines if line.startswith("PRISM_")]
    machine.start(shlex.join([*variables, unit]))


def _follow(machine: Machine, heading: str) -> str:
    script = []
    units = []
    for line in commands(heading):
        program, *arguments = line.split()
        if program == "systemctl":
            units.append(arguments[-1])
        elif program == "scp":
            host, _, directory = arguments.pop().partition(":")
            target = _at_home(directory, machine.home.with_name(host))
            script.append(f"cp {_at_home(' '.join(arguments), machine.home)} {target}")
        elif program.startswith("PRISM_"):
            script.append(line)  # this file is for all machines, so `_start` changes its paths
        else:
            script.append(_at_home(line, machine.home).replace("$(hostname -s)", machine.name))
    text = "\n".join(script)
    output = machine.run(f"sh -ec {shlex.quote(text)}")
    for unit in units:
        _start(machine, unit)
    return output


def test_three_machines_with_a_backup_and_a_further_node(tmp_path: Path) -> None:
    names = ["node1", "node2", "node3", "worker"]
    with machines(tmp_path, names) as (*members, worker):
        node1 = members[0]
        for each in (*members, worker):
            _install(each)
        _follow(node1, "Describe the cluster")
        for heading in ("Start the control nodes", "Start the nodes"):
            for each in members:
                _follow(each, heading)
        for each in members:
            each.wait_ready()
        output = _follow(node1, "Check the cluster")
        assert "Linux" in output
        members[1].run("echo hunter2hunter2 | prismctl secret create KEY")

        _follow(node1, "Take a backup every day")
        backup = node1.home / "backups/prism.backup"
        backup.unlink()
        node1.run((node1.home / "cron.d/prism-backup").read_text().removeprefix("@daily root "))
        assert backup.exists()

        token, _, control = shlex.split(_follow(node1, "Add a machine"))
        with (worker.home / "etc/prism-agent.env").open("a") as settings:
            print(token, file=settings)
            print(control.replace("--control", "PRISM_CONTROL"), file=settings)
            print("PRISM_NAME=worker", file=settings)
        _start(worker, "prism-agent")

        def node_names() -> list[str]:
            return sorted(it["name"] for it in json.loads(node1.run("prismctl node ls -o json")))

        wait_for("all four nodes", lambda: node_names() == names)
