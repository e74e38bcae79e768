"""Ordinary mistakes of operators, typed on machines of their own: copies, removals and clocks."""

import json
import shlex
from pathlib import Path

import pytest

from tests import needs
from tests.rigs import fault_injector
from tests.rigs.machines import Machine, machines
from tests.rigs.waiting import WAIT_S, wait_for

pytestmark = [needs.root, needs.sandboxes, pytest.mark.timeout(300)]

AGENT_FLAGS = "--runtime=namespaces --zram=false --disk=4096Gi"
WITH_AGENT = shlex.quote(f"--agent-flags={AGENT_FLAGS}")
FAKE_AGENT = "--agent-flags=--runtime=fake"
DAY_S = 86_400
#: The addresses that `machines` gives to the two machines after the control node.
FIRST = "10.214.0.2"
SECOND = "10.214.0.3"


def listed(machine: Machine, what: str) -> dict[str, dict[str, str]]:
    done = machine.attempt(f"prismctl {what} ls -o json", None)
    return {row["name"]: row for row in json.loads(done.stdout or "[]")}


def invitation(control: Machine) -> str:
    """Return the command that starts a new agent."""
    lines = control.run("prismctl invite agent").splitlines()
    return next(line for line in lines if "prism-agent" in line).strip()


def copy_agent_data(source: Machine, target: Machine) -> None:
    """Copy as a machine image does: only the files of the disk, and while they change."""
    pack = f"tar -C {source.home} --one-file-system --sparse -cf - prism-agent-data"
    source.run(f"{pack} | tar -C {target.home} -xf -")


def test_a_copy_of_an_agents_data_does_not_start(tmp_path: Path) -> None:
    with machines(tmp_path, ["control", "first", "second"]) as (control, first, second):
        control.start("prismd --bootstrap --name=control --agent=false")
        control.wait_ready(9420)
        line = f"{invitation(control)} --name=worker {AGENT_FLAGS}"
        original = first.start(line)
        first.wait_ready()
        control.run("prismctl sandbox create web")
        control.run("prismctl exec web -- sh -c 'echo kept >/file'")
        copy_agent_data(first, second)

        assert second.start(line).wait(WAIT_S) != 0
        refusal = second.log.read_text()
        assert f"{FIRST}:7117" in refusal
        assert f"{SECOND}:7117" in refusal
        assert "--take-over" in refusal
        assert "has opened another session" not in first.log.read_text()

        # Neither a stopped original nor its address makes the copy the node.
        original.terminate()
        original.wait(WAIT_S)
        assert second.start(f"{line} --advertise={FIRST}").wait(WAIT_S) != 0

        # The original comes back at once, also with another address.
        first.run("ip address add 10.214.0.99/24 dev eth0")
        first.start(f"{line} --advertise=10.214.0.99")
        first.wait_ready()
        assert "belongs to the agent" not in first.log.read_text()
        assert listed(control, "node")["worker"]["address"] == "10.214.0.99:7117"
        assert control.run("prismctl exec web cat /file") == "kept"


def test_a_moved_disk_takes_over_its_node_only_after_the_loss(tmp_path: Path) -> None:
    with machines(tmp_path, ["control", "first", "second"]) as (control, first, second):
        control.start("prismd --bootstrap --name=control --agent=false")
        control.wait_ready(9420)
        line = f"{invitation(control)} --name=worker --runtime=fake"
        first.start(line)
        first.wait_ready()
        copy_agent_data(first, second)
        second.run("prism-agent --take-over")
        second.start(line)
        second.wait_for_log(f"{FIRST}:7117, which is READY")

        first.switch_off()
        second.wait_for_log("which is SUSPECT")
        second.wait_ready()
        first.run("ip link set eth0 up")
        first.wait_for_log(f"runs at {SECOND}:7117")
        assert listed(control, "node")["worker"]["address"] == f"{SECOND}:7117"


def test_a_disk_that_was_reset_to_a_snapshot_needs_a_take_over(tmp_path: Path) -> None:
    with machines(tmp_path, ["control", "first"]) as (control, first):
        control.start("prismd --bootstrap --name=control --agent=false")
        control.wait_ready(9420)
        line = f"{invitation(control)} --name=worker --runtime=fake"
        generation = first.home / "prism-agent-data/generation"
        agent = first.start(line)
        wait_for("a generation", generation.exists)
        agent.terminate()
        agent.wait(WAIT_S)
        restarted = first.start(line)
        first.wait_ready()
        restarted.terminate()
        restarted.wait(WAIT_S)
        generation.unlink()
        first.start(line)
        first.wait_for_log("is an outdated copy")


@pytest.mark.parametrize("access", ["", "--insecure"])
def test_one_command_removes_a_control_node_and_its_agent(tmp_path: Path, access: str) -> None:
    names = ["node1", "node2", "node3"]
    with machines(tmp_path, names) as group:
        join = ",".join(f"{name}:4200" for name in names)
        for each in group:
            flags = f"--join={join} --name={each.name} {FAKE_AGENT} {access}"
            each.start(f"prismd --bootstrap-expect=3 {flags}")
        for each in group:
            each.wait_ready()
        node1, _, node3 = group
        node1.run("prismctl sandbox create web --node node3")
        node1.run("prismctl sandbox create other --node node2")

        refusal = node1.attempt("prismctl control-node rm node3", 1).stderr
        assert "web" in refusal
        assert "prismctl node drain node3" in refusal
        assert len(listed(node1, "control-node")) == 3

        # The hardest case: the leader, with the token of its own machine, which is revoked.
        assert "sandbox web" in node1.attempt("prismctl node drain node3 --wait", 1).stderr
        node1.run("prismctl sandbox rm web")
        wait_for("node3 leads", lambda: takes_lead(node3))
        node3.run("prismctl control-node rm node3")
        node3.wait_for_log("was removed from this cluster")
        assert listed(node1, "control-node").keys() == {"node1", "node2"}
        assert listed(node1, "node").keys() == {"node1", "node2"}

        node1.run("prismctl control-node rm node2 --keep-node")
        assert listed(node1, "control-node").keys() == {"node1"}
        assert listed(node1, "sandbox")["other"]["state"].endswith("READY")
        node1.run("prismctl control-node rm node2 --force")
        assert listed(node1, "node").keys() == {"node1"}

        node1.attempt("prismctl control-node rm node1", 1)
        assert listed(node1, "node").keys() == {"node1"}


def takes_lead(machine: Machine) -> bool:
    machine.attempt(f"prismctl control-node transfer-leader {machine.name}", None)
    return listed(machine, "control-node").get(machine.name, {}).get("role", "").endswith("LEADER")


def shifted_clock(directory: Path) -> tuple[fault_injector.FaultInjector, str]:
    """Return a clock, and the variables with which a daemon uses it."""
    clock = fault_injector.FaultInjector(fault_injector.build(directory), directory / "clock")
    return clock, " ".join(f"{name}={value}" for name, value in clock.environment.items())


def test_a_cluster_that_began_with_a_fast_clock_works_with_the_right_time(tmp_path: Path) -> None:
    clock, variables = shifted_clock(tmp_path)
    clock.shift_clock(2 * 3600)
    with machines(tmp_path, ["control", "worker"]) as (control, worker):
        line = f"prismd --bootstrap --name=control {FAKE_AGENT}"
        prismd = control.start(f"{variables} {line}")
        control.wait_ready()
        prismd.terminate()
        prismd.wait(WAIT_S)

        control.start(line)
        control.wait_ready()
        control.run("prismctl sandbox create web")
        worker.start(f"{invitation(control)} --runtime=fake")
        worker.wait_ready()
        info = control.attempt("prismctl info", None)
        assert "ahead of the clock" in info.stdout + info.stderr


def test_a_cluster_that_began_decades_ago_works_when_its_clock_is_set(tmp_path: Path) -> None:
    clock, variables = shifted_clock(tmp_path)
    clock.shift_clock(-40 * 365 * DAY_S)
    with machines(tmp_path, ["control"]) as (control,):
        control.start(f"{variables} prismd --bootstrap --name=control --agent=false")
        control.wait_for_log("prismctl has the operator role")
        clock.shift_clock(0)
        wait_for("prismctl works", lambda: listed(control, "control-node"))


def test_an_agent_with_a_wrong_clock_names_the_clock(tmp_path: Path) -> None:
    clock, variables = shifted_clock(tmp_path)
    with machines(tmp_path, ["control", "worker"]) as (control, worker):
        control.start("prismd --bootstrap --name=control --agent=false")
        control.wait_ready(9420)
        line = f"{variables} {invitation(control)} --runtime=fake"
        clock.shift_clock(-DAY_S)
        agent = worker.start(line)
        worker.wait_ready()
        agent.terminate()
        agent.wait(WAIT_S)

        clock.shift_clock(365 * DAY_S)
        worker.start(line)
        worker.wait_for_log("the clock of this machine")
        assert "--tls-cert" not in worker.log.read_text()
