"""The image `host` shows the node's system directories as every user of the node sees them."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import grpc.aio
import pytest

from tests import needs
from tests.rigs.agent import file_calls
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP

pytestmark = [SHARED_LOOP, needs.root]

_SECRET = "only for the node"
#: Each line would reveal the content of a private file, if it had the rights.
_ATTEMPTS = """
cat own group user closed/file; ls closed
for name in own group user; do
    chmod 644 $name; ln $name linked-$name; mv $name moved-$name; echo >> $name
    cat $name linked-$name moved-$name
done
chmod 755 closed; cat closed/file; mv closed moved; chmod 755 moved; cat moved/file
cat public
"""


@pytest.fixture
def directory(sandbox: str) -> Iterator[Path]:
    """A public directory of the node, which is newer than the sandbox."""
    with tempfile.TemporaryDirectory(prefix="prism-test-", dir="/usr/local") as made:
        (path := Path(made)).chmod(0o755)
        (path / "public").write_text("for all\n")
        (path / "public").chmod(0o644)
        yield path


async def test_root_reads_no_private_file_of_the_node(
    agent: AgentProcess, sandbox: str, directory: Path
) -> None:
    (directory / "closed").mkdir(0o700)
    (directory / "closed" / _SECRET).touch()
    for name, mode in {"own": 0o600, "group": 0o640, "user": 0o600, "closed/file": 0o644}.items():
        (directory / name).write_text(_SECRET)
        (directory / name).chmod(mode)
    os.chown(directory / "user", 1000, 1000)

    for name in ("own", "closed/file"):
        with pytest.raises(grpc.aio.AioRpcError, match="ermission denied"):
            await file_calls.read(agent, sandbox, f"{directory}/{name}")
    for user in ("sandbox", "root"):
        result = await agent.run(sandbox, ["sh", "-c", f"cd {directory}; {_ATTEMPTS}"], user=user)
        assert result.stdout == b"for all\n"


async def test_root_changes_a_public_file_of_the_node_for_itself(
    agent: AgentProcess, sandbox: str, directory: Path
) -> None:
    script = (
        f"cd {directory}; stat -c '%U %a' public; echo mine >> public; chmod 600 public;"
        "mkdir -m 700 new; mv public new; cat new/public"
    )
    result = await agent.run(sandbox, ["sh", "-c", script], user="root")
    assert result.stdout == b"root 644\nfor all\nmine\n"
    assert (directory / "public").read_text() == "for all\n"
