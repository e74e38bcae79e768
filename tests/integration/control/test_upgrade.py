"""A rolling upgrade to a release with new commands, and a downgrade of one member, under load."""

import re
import shutil
from pathlib import Path

import pytest

from prism_control.state.commands import VERSION
from tests.integration.load import Load
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.programs import ROOT
from tests.rigs.waiting import wait_for

NEXT_VERSION = VERSION + 1


@pytest.fixture(scope="module")
def next_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of this code that knows a newer command version, as the next release may do."""
    code = tmp_path_factory.mktemp("next-release")
    for name in ("prism_contract", "prism_daemon_base", "proto"):
        (code / name).symlink_to(ROOT / name)
    shutil.copytree(ROOT / "prism_control", code / "prism_control")
    commands = code / "prism_control/state/commands.py"
    line = "VERSION: Final = {}\n"
    text = commands.read_text()
    assert line.format(VERSION) in text
    commands.write_text(text.replace(line.format(VERSION), line.format(NEXT_VERSION)))
    return code


def change_code(node: ControlNode, code: Path) -> None:
    """Stop a node, and start it with other code on the same data."""
    assert node.stop() == 0, node.log[-2000:]
    node.code = code
    node.start().wait_ready()


def restart_behind(node: ControlNode, leader: ControlNode, code: Path) -> None:
    """Restart a node with other code, so late that the leader must send it a snapshot."""
    assert node.stop() == 0
    node.code = code
    behind = leader.metric("prism_raft_last_index")  # only now: it gets entries while it stops

    def has_compacted() -> bool:
        """The log keeps 4 entries before a snapshot, and is compacted before the next one."""
        indexes = map(int, re.findall(r"snapshot (\d+): ", leader.log))
        return sum(index > behind + 4 for index in indexes) >= 2

    wait_for("the leader drops what the node lacks", has_compacted)
    installed = node.log.count("installing snapshot")
    node.start().wait_ready()
    wait_for("a snapshot arrives", lambda: node.log.count("installing snapshot") > installed)


def test_members_are_upgraded_one_by_one_while_clients_write(
    tmp_path: Path, next_release: Path
) -> None:
    with Cluster(tmp_path, 3, "--snapshot-entries=20") as made:
        with Load(made) as load:
            first, second = made.followers()
            last = made.leader()
            change_code(first, next_release)
            restart_behind(second, last, next_release)
            # Until the last member is upgraded, each one can go back.
            second.take_lead()
            restart_behind(first, second, ROOT)
            change_code(first, next_release)
            assert second.cluster().command_version == VERSION
            change_code(last, next_release)
            wait_for(
                "all members allow the new commands",
                lambda: all(node.cluster().command_version == NEXT_VERSION for node in made.nodes),
            )

            # Now a downgrade is refused, since the log may contain new commands.
            assert first.stop() == 0
            logged = len(first.log)
            first.code = ROOT
            first.start()
            assert first.wait() == 1
            assert "upgrade it" in first.log[logged:]
            first.code = next_release
            first.start().wait_ready()
        for node in made.nodes:
            load.check(node)
            assert "Traceback" not in node.log
        late = ControlNode(tmp_path / "n4", "n4", [f"--join={first.raft}"])
        made.nodes.append(late.start())
        wait_for("an older release is refused", lambda: "with a newer release" in late.log)
        assert len(made.leader().cluster().control_nodes) == 3
