"""Which shell runs a text, in real sandboxes."""

import pytest

from prism_client import AsyncPrism

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_bash_runs_a_text_if_it_is_asked_for(prism: AsyncPrism) -> None:
    script = "echo A=1 > /tmp/a; source /tmp/a; set -o pipefail; [[ $A ]] && cat; (exit 3) | true"
    async with prism.create() as sandbox:
        result = await sandbox.exec(script, bash=True, input="in")
        assert (result.exit_code, result.stdout, result.stderr) == (3, "in", "")
        assert (await sandbox.execs())[-1].command == ("/bin/sh", "-c", script)
        assert (await sandbox.exec("echo $0 $#", bash=True)).stdout == "bash 0\n"
        assert (await sandbox.exec("echo $0 $#")).stdout == "/bin/sh 0\n"


async def test_sh_takes_the_place_of_a_missing_bash(prism: AsyncPrism) -> None:
    async with prism.create("busybox:1") as sandbox:
        result = await sandbox.exec("echo $0 $#; exit 4", bash=True)
        assert (result.exit_code, result.stdout, result.stderr) == (4, "/bin/sh 0\n", "")
