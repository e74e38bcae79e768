"""The commands with which people set up a cluster, typed on machines of their own."""

import json
import re
import stat
from collections.abc import Iterable
from pathlib import Path

import psutil
import pytest

from tests import needs
from tests.rigs.machines import Machine, machines
from tests.rigs.waiting import wait_for

pytestmark = [
    needs.root,
    pytest.mark.timeout(300),
]

#: Saves time where a test is not about the agent.
NO_AGENT = "--agent=false"
SECRET = "--join-secret=0123456789abcdefghijklmnop"


def guide(size: int, name: str) -> str:
    join = ",".join(f"node{number}:4200" for number in range(1, size + 1))
    return f"prismd --bootstrap-expect={size} --join={join} --name={name}"


def nodes(count: int) -> list[str]:
    return [f"node{number}" for number in range(1, count + 1)]


def states(machine: Machine, what: str, field: str, status: int | None = 0) -> dict[str, str]:
    done = machine.attempt(f"prismctl {what} ls -o json", status)
    rows = json.loads(done.stdout or "[]")
    return {row["name"]: row[field].rpartition("_")[2] for row in rows}


def wait_for_voters(machine: Machine, count: int) -> None:
    def has_them() -> bool:
        roles = states(machine, "control-node", "role", status=None)  # it may not be a member yet
        return sum(role != "LEARNER" for role in roles.values()) == count

    wait_for(f"{count} voters", has_them)


def authorities(group: Iterable[Machine]) -> set[str]:
    return {(each.home / "prism-data/tls/ca.pem").read_text() for each in group}


def test_one_command_makes_a_closed_cluster_that_runs_sandboxes(tmp_path: Path) -> None:
    with machines(tmp_path, ["dev-node", "outsider"]) as (dev, outsider):
        line = "prismd --bootstrap --name=dev-node"
        prismd = dev.start(f"AWS_SECRET_ACCESS_KEY=for-node-groups {line}")
        dev.wait_ready()
        dev.run("prismctl sandbox create web")
        assert dev.run("prismctl --api=dev-node:8008 exec web echo hello") == "hello"
        for name in ("operator.json", "agent.token", "tls/authority.pem"):
            assert stat.S_IMODE((dev.home / "prism-data" / name).stat().st_mode) == 0o600
        check_anonymous_access(outsider, "dev-node")

        # The agent outlives a crash of its control node, and the next one takes it over.
        (agent,) = psutil.Process(prismd.pid).children()
        assert agent.nice() >= 0
        assert "for-node-groups" in psutil.Process(prismd.pid).environ().values()
        assert "for-node-groups" not in agent.environ().values()
        prismd.kill()
        prismd.wait()
        prismd = dev.start(line)
        dev.wait_ready(9420)
        assert dev.run("prismctl exec web echo again") == "again"
        assert agent.is_running()
        assert psutil.Process(prismd.pid).children() == []
        agent.kill()
        wait_for("another agent", psutil.Process(prismd.pid).children)
        dev.wait_ready()
        dev.run("prismctl rm web")
        (agent,) = psutil.Process(prismd.pid).children()
        prismd.terminate()
        assert prismd.wait() == 0
        assert not agent.is_running()


def check_anonymous_access(outsider: Machine, host: str) -> None:
    """Check that a machine in the same network gets nothing, whatever it calls."""
    refused = outsider.attempt(f"prismctl --api={host}:8008 sandbox create", status=1)
    assert "prismctl invite laptop" in refused.stderr
    allowed = json.loads(outsider.run(f"python -m tests.security.anonymous_client {host}"))
    assert allowed == {
        "8008": ["/prism.access.v1.LoginService/GetLoginProvider"],
        "4200": [],
        "7117": [],
        "metrics": False,
    }
    lone = outsider.attempt(f"prism-agent --control={host}:8008", status=1)
    assert "prismctl invite agent" in lone.stderr


def test_three_machines_grow_to_seven_and_lose_the_first_three(tmp_path: Path) -> None:
    names = [*nodes(7), "worker", "laptop", "outsider"]
    with machines(tmp_path, names) as (*members, worker, laptop, outsider):
        first = members[:3]
        later = members[3:]
        node1, _, node3, node4, node5, node6, node7 = members
        node1.start(guide(3, "node1"))
        # While the members wait for each other, an attacker claims to be one of them.
        intruder = outsider.start(f"{guide(3, 'outsider')} {NO_AGENT}")
        outsider.wait_for_log("does not reach this control node at an address in its --join")
        for each in first[1:]:
            each.start(guide(3, each.name))
        for each in first:
            each.wait_ready()
        sandbox = node1.run("prismctl --api=node2:8008 sandbox create")
        assert node3.run(f"prismctl exec {sandbox} echo hello") == "hello"
        node3.run(f"prismctl rm {sandbox}")
        outsider.wait_for_log("its cluster does not expect this control node")
        assert len(authorities(first)) == 1
        assert len(authorities([node1, outsider])) == 2
        intruder.terminate()

        # One command for each further machine. They get the addresses of the first three.
        agent = worker.start(f"{node1.run('prismctl invite agent')} --name=worker")
        laptop.run(node1.run("prismctl invite laptop ada --role operator"))
        invitation = node1.run("prismctl invite control-node")
        node4.start(f"{guide(5, 'node4')} {NO_AGENT}")
        node5.start(f"{invitation.split()[0]} {guide(5, 'node5')} {NO_AGENT}")
        node4.wait_for_log("prismctl control-node add node4:4200")
        wait_for_voters(laptop, 4)
        laptop.run("prismctl control-node add node4:4200")
        for each in (node6, node7):
            each.start(f"{invitation} --name={each.name} {NO_AGENT}")
        for each in later:
            each.wait_ready(9420)
        wait_for_voters(laptop, 7)
        worker.wait_ready()
        assert not any(
            "prism_" in word for word in psutil.Process(agent.pid).cmdline()[1:] if "=" in word
        )
        members_file = worker.home / "prism-agent-data/members"
        wait_for("the agent knows all", lambda: len(members_file.read_text().split()) == 7)

        for each in first:
            each.switch_off()
            each.stop()
        agent.terminate()  # also a new process remembers the members
        agent.wait()
        worker.start("prism-agent")
        worker.wait_ready()
        for each in first:
            laptop.run(f"prismctl node cordon {each.name}")
        assert laptop.run("prismctl run echo still here") == "still here"
        assert node7.run("prismctl whoami -o name") == "root@node7"


def test_five_machines_form_a_cluster(tmp_path: Path) -> None:
    with machines(tmp_path, nodes(5)) as members:
        for each in members:
            each.start(guide(5, each.name))
        for each in members:
            each.wait_ready()
        sandbox = members[4].run("prismctl --api=node2:8008 sandbox create")
        assert members[0].run(f"prismctl exec {sandbox} echo hello") == "hello"
        members[0].run(f"prismctl rm {sandbox}")
        assert states(members[2], "node", "state") == dict.fromkeys(nodes(5), "READY")


def test_with_a_secret_the_right_address_is_not_enough(tmp_path: Path) -> None:
    with machines(tmp_path, nodes(4)) as (node1, node2, node3, node4):
        for each in (node1, node2):
            each.start(f"{guide(3, each.name)} {NO_AGENT} {SECRET}")
        for flag, answer in (
            ("", "it has --join-secret"),
            (f"{SECRET}x", "the same --join-secret"),
        ):
            impostor = node3.start(f"{guide(3, 'node3')} {NO_AGENT} {flag}")
            node3.wait_for_log(answer)
            node1.wait_for_log("node3:4200: it does not have the same --join-secret")
            impostor.terminate()
            impostor.wait()
        wait_for("two agree", lambda: len(authorities([node1, node2])) == 1)
        assert len(authorities([node1, node3])) == 2

        node3.start(f"{guide(3, 'node3')} {NO_AGENT} {SECRET}")
        node4.start(f"{guide(5, 'node4')} {NO_AGENT} {SECRET}")
        node4.wait_ready(9420)
        wait_for_voters(node4, 4)
        assert not re.search("Traceback|Handshake failed", node4.log.read_text())
