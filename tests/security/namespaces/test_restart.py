"""Code of an earlier run must not redirect what the launcher does at the next start."""

from pathlib import Path
from typing import Final

from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.shared_fixtures import SHARED_LOOP

pytestmark = SHARED_LOOP
#: The launcher has fewer descriptors open.
_DESCRIPTORS: Final = range(3, 32)


def written_files(agent: AgentProcess) -> list[Path]:
    """Return the files of the host with names that the launcher writes in a sandbox's /etc."""
    names = ("hosts", "hostname", "resolv.conf")
    places = (Path("/usr"), agent.data_dir, *(agent.data_dir / "image").iterdir())
    return [place / name for place in places for name in names if (place / name).exists()]


async def test_links_to_descriptors_of_the_launcher_lead_nowhere(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    before = written_files(agent)
    for count, number in enumerate(_DESCRIPTORS, 2):
        replace = f"rm -rf /etc.old; mv /etc /etc.old; ln -s /proc/self/fd/{number} /etc"
        result = await agent.run(sandbox, ["sh", "-c", replace], user="0")
        assert result.code == 0, result.stderr
        await control_plane.halt(sandbox)
        await control_plane.start_again(sandbox, start_count=count)
    assert written_files(agent) == before
