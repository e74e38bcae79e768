"""`--watch` follows a real cluster through an outage, and `prismctl info` shows batching."""

import contextlib
import re
from pathlib import Path

import pytest

from tests.rigs import runbooks
from tests.rigs.cluster import Cluster
from tests.rigs.waiting import wait_for


@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("info", "Leader:"),
        ("node ls", "STATE"),
        ("control-node ls", "LEADER"),
        ("--request-timeout=2s sandbox top", "MEMORY"),
    ],
)
def test_a_watch_reports_an_outage_and_continues(command: str, text: str, tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        words = ["prismctl", *command.split(), "--watch", "--every=0.1s"]
        with contextlib.closing(runbooks.Terminal(words, tmp_path, PRISM_API=node.api)) as terminal:
            terminal.wait_for(text)
            node.kill()
            terminal.wait_for("(still watching)")
            node.start().wait_ready()
            terminal.wait_for("the cluster answers again")
            terminal.output = ""
            terminal.wait_for(text)
            terminal.type("\x03")
            assert terminal.wait() == 130


def test_info_shows_whether_requests_are_batched(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes

        def run(line: str) -> str:
            return runbooks.run([line], tmp_path, PRISM_API=node.api)

        def restart(*flags: str) -> None:
            node.stop()
            node.flags = (*node.flags, *flags)
            node.start().wait_ready()

        def has_shared_entries() -> bool:
            found = re.search(r"put (\d+) requests in (\d+) log entries", run("prismctl info"))
            return found is not None and int(found[1]) >= 200 > int(found[2])

        wait_for("no batching", lambda: "not needed now" in run("prismctl info"))
        # With this interval, the queue batches for a minute after the last create.
        restart("--batch-interval-ms=60000")
        run("prismctl sandbox create --count=200 --no-wait")
        wait_for("shared entries", has_shared_entries)
        assert re.search(r"Batching: +active now.*create", run("prismctl info"))
        restart("--batching-enabled=false")
        wait_for("batching is off", lambda: "--batching-enabled=false" in run("prismctl info"))
