"""The flags that `prismctl up` gives to its daemons, and the commands that it suggests."""

from pathlib import Path
from unittest.mock import Mock

import click
import pytest

from prism_agent.main import command as agent_command
from prism_cli.local import cluster, start
from prism_cli.local.cluster import BIN, ROOT
from prism_cli.local.start import Ports, daemons, prismctl_command
from prism_cli.local.variables import IGNORED, read_variables
from prism_control.main import command as control_command
from prism_gateway.main import command as gateway_command

#: `up` reads the first two itself. The others are also settings of prismctl.
_NOT_PASSED = {"PRISM_EGRESS", "PRISM_REGISTRIES", "PRISM_API", "PRISM_TLS_CA"}


@pytest.mark.parametrize("command", [control_command, agent_command, gateway_command])
def test_each_variable_of_a_daemon_reaches_it_or_causes_a_warning(
    command: click.Command, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    [daemon, *_] = (
        it for it in daemons(Ports(None), 1, 0, "off") if Path(it.argv[0]).name == command.name
    )
    documented = (it for it in command.params if isinstance(it, click.Option) and not it.hidden)
    flags = {f"PRISM_{str(it.name).upper()}": it for it in documented if it.name != "version"}
    for name in flags.keys() - _NOT_PASSED:
        monkeypatch.setenv(name, "value")
        if any(name in it for it in IGNORED.values()):
            assert name not in read_variables({})
            assert name in capsys.readouterr().err
        else:
            is_path = flags[name].metavar in ("FILE", "DIR", "DIRECTORY")
            is_path = is_path or isinstance(flags[name].type, click.Path)
            expected = str(Path.cwd() / "value") if is_path else "value"
            assert daemon.select(read_variables({})).get(name) == expected, name
            # A flag would override the variable.
            assert not [it for it in daemon.argv if it.startswith(f"{flags[name].opts[0]}=")]
        monkeypatch.delenv(name)


def test_a_variable_stays_until_it_is_changed_or_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PRISM_SLOTS", "")
    monkeypatch.setenv("PRISM_ZONE", "b")
    variables = read_variables({"PRISM_CPU": "1", "PRISM_SLOTS": "4", "PRISM_ZONE": "a"})
    assert variables == {"PRISM_CPU": "1", "PRISM_ZONE": "b"}


def test_make_up_suggests_commands_that_work_outside_make(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    monkeypatch.setenv("PATH", str(BIN))
    monkeypatch.setenv("MAKELEVEL", "1")
    assert prismctl_command() == ".venv/bin/prismctl"


@pytest.mark.parametrize("base", [None, 15000])
def test_no_two_daemons_share_a_port(base: int | None) -> None:
    largest = daemons(Ports(base), cluster.AGENTS_MAX, 0, "off")
    ports = [port for it in largest for _, port in it.ports]
    assert len(set(ports)) == len(ports)


def test_advice_for_virtual_machines_starts_the_same_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PRISM_RUN_DIR", "/a b")
    monkeypatch.setattr(cluster, "RUN", Path("/a b"))
    monkeypatch.setattr(cluster, "SUDO_UID", 1000)
    with pytest.raises(cluster.ClusterError, match=r"; sudo PRISM_RUN_DIR='/a b' .*PRISM_VM=kvm"):
        start.check_vm({"message": "no QEMU"}, "kvm")


def test_up_does_not_forget_the_agents_of_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PRISM_AGENTS", "1")
    monkeypatch.setattr(start, "read_settings", lambda: None)
    monkeypatch.setattr(start, "started_daemons", lambda: ["agent1", "agent2"])
    monkeypatch.setattr(start, "check_ports", lambda _: pytest.fail("the cluster starts"))
    with pytest.raises(cluster.ClusterError, match="the cluster has agent2"):
        start.up()


def test_a_second_start_refuses_a_directory_that_others_can_write_to(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (cluster, start):
        monkeypatch.setattr(module, "RUN", tmp_path)
        monkeypatch.setattr(module, "SUDO_UID", None)
    monkeypatch.setattr(start, "check_ports", lambda _: None)
    monkeypatch.setattr(start, "start_all", lambda *_: pytest.fail("the cluster starts"))
    cluster.write_settings({"base": None, "agents": 2, "egress": 0, "vm": "off"})
    tmp_path.chmod(0o777)
    with pytest.raises(cluster.ClusterError, match="other users can write"):
        start.up()


def test_up_ignores_the_project_and_the_region_in_the_context_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "prismctl"
    program.write_text('#!/bin/sh\necho "${PRISM_PROJECT-unset},${PRISM_REGION-unset}"')
    program.chmod(0o700)
    monkeypatch.setattr(cluster, "BIN", tmp_path)
    assert cluster.run("prismctl", timeout_s=30).stdout == ",\n"


def test_advice_for_a_restart_keeps_the_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PRISM_EGRESS", "1")
    assert "PRISM_EGRESS=1 " in cluster.up_command()


@pytest.mark.parametrize(("place", "shown"), [("a b", "./prismctl"), (".", "'a b/prismctl'")])
def test_the_suggested_program_can_be_pasted_into_a_shell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str, shown: str
) -> None:
    (tmp_path / "a b").mkdir()
    monkeypatch.setattr(start, "BIN", tmp_path / "a b")
    monkeypatch.setenv("PATH", "")
    monkeypatch.chdir(tmp_path / place)
    assert prismctl_command() == shown


def test_a_demo_that_fails_leaves_no_sandbox(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Mock(side_effect=lambda *words, **_: Mock(returncode=int("exec" in words)))
    monkeypatch.setattr(start, "run", run)
    with pytest.raises(cluster.ClusterError, match="the demo failed"):
        start.run_demo(Ports(None))
    assert "rm" in run.call_args.args
