"""`prismctl mcp` with the client of the official library, and a real sandbox."""

import asyncio
import re
import sys
import urllib.request
from collections.abc import Callable
from unittest.mock import Mock

import pytest
from mcp import Client
from mcp.client.stdio import StdioServerParameters, stdio_client
from mcp_types import ImageContent, TextContent

from prism_client import Sandbox
from tests.rigs import programs
from tests.rigs.fakes.frameworks import create_executor, load
from tests.rigs.shared import Project
from tests.rigs.waiting import until_result, wait_for

PNG = b"\x89PNG\r\n\x1a\n"


class Model:
    """Calls tools as a model does."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.sandbox = ""

    async def use(self, tool: str, **arguments: object) -> str:
        """Return the text of a result."""
        if self.sandbox:
            arguments = {"sandbox": self.sandbox, **arguments}
        result = await self.client.call_tool(tool, arguments)
        (content,) = result.content
        assert isinstance(content, TextContent)
        assert result.structured_content is None
        return f"ERROR {content.text}" if result.is_error else content.text


async def test_model_works_in_a_sandbox(project: Project) -> None:
    environment = programs.environment() | project.variables
    server = StdioServerParameters(
        command=sys.executable, args=["-m", "prism_cli", "mcp"], env=environment
    )
    async with Client(stdio_client(server)) as client:
        await work(client)


async def work(client: Client) -> None:
    model = Model(client)
    created = await model.use("create_sandbox", memory="512Mi")
    found = re.fullmatch(r"Created sandbox (\S+) with the image host\.", created)
    assert found is not None
    model.sandbox = found[1]

    # Commands and their output.
    assert await model.use("run_code", code="print(6 * 7)") == "42\n[exit status 0]"
    assert await model.use("run_command", command="echo no >&2; exit 3") == "no\n[exit status 3]"
    reads_input = await model.use("run_code", code="cat\necho end", language="bash")
    assert reads_input == "end\n[exit status 0]"
    bash = "set -o pipefail; source /dev/null && [[ a ]] && (exit 4) | true"
    assert (await model.use("run_command", command=bash)).endswith("[exit status 4]")
    await model.use("run_command", command="cd /tmp; A=1", session="two")
    assert "/tmp 1\n" in await model.use("run_command", command="echo $PWD $A", session="two")
    assert "pipefail" in await model.use("run_command", command="echo $SHELLOPTS")
    long = await model.use("run_command", command="seq 1 20000")
    assert len(long) < 17_000
    assert long.startswith("1\n2\n")
    assert long.endswith("\n20000\n[exit status 0]")
    rest = re.search(r"command_id='(\S+)' and start=(\d+)", long)
    assert rest is not None
    page = await model.use("read_output", command_id=rest[1], start=int(rest[2]))
    shown = long.partition("\n[")[0] + page.rpartition("[")[0].rstrip("\n")
    assert "".join(f"{number}\n" for number in range(1, 20001)).startswith(shown)
    assert len(shown) > 20_000

    # A server keeps running, and the user reaches it.
    serving = await model.use("run_command", command="python3 -m http.server 80", wait_seconds=0.1)
    running = re.search(r"still runs.*command_id='(\S+)'", serving)
    assert running is not None
    address = await model.use("expose_port", port=80)
    listing = await asyncio.to_thread(lambda: urllib.request.urlopen(address, timeout=20).read())
    assert b"Directory listing" in listing
    await model.use("stop_command", command_id=running[1])
    assert "[exit status 137]" in await model.use("read_output", command_id=running[1])

    # Files.
    path = "/workspace/src/a.py"
    await model.use("write_file", path=path, content="x = 1\ny = 1\n")
    assert "occurs 2 times" in await model.use("edit_file", path=path, old="= 1", new="= 2")
    await model.use("edit_file", path=path, old="x = 1", new="x = 2")
    assert await model.use("search_files", pattern="^x = [0-9]") == "./src/a.py:1:x = 2\n"
    assert await model.use("search_files", pattern="z") == "No line matches."
    assert await model.use("list_files", path="/workspace/src") == "a.py  12 bytes"
    assert await model.use("read_file", path="src/a.py") == "x = 2\ny = 1\n"
    assert (
        await model.use("show_changes", path="src") == "A /workspace/src\nA /workspace/src/a.py\n"
    )
    patch = await model.use("show_changes", path="src", patch=True)
    assert patch.endswith("+++ b/a.py\n@@ -0,0 +1,2 @@\n+x = 2\n+y = 1\n")
    wrong = await model.use("read_file", file="src/a.py")
    assert wrong == "ERROR read_file has no argument 'file'; it has sandbox, path, first_line"
    assert "no such file" in await model.use("read_file", path="/workspace/b.py")
    lines = [f"line {number}" for number in range(1, 5001)]
    await model.use("write_file", path="/tmp/long", content="\n".join(lines))
    seen: list[str] = []
    while len(seen) < len(lines):
        page = await model.use("read_file", path="/tmp/long", first_line=len(seen) + 1)
        assert len(page) < 17_000
        seen += page.partition("\n[")[0].splitlines()
    assert seen == lines
    plot = "/tmp/plot.png"
    await model.use("run_code", code=f"open({plot!r}, 'wb').write({PNG!r})")
    picture = await client.call_tool(
        "read_file", {"sandbox": model.sandbox, "path": "/tmp/plot.png"}
    )
    assert isinstance(picture.content[0], ImageContent)
    assert picture.content[0].mime_type == "image/png"

    assert await model.use("snapshot_sandbox", name="step") == "Saved snapshot step."
    await model.use("write_file", path=path, content="broken")
    assert "Restored" in await model.use("restore_sandbox", snapshot="step")
    assert await model.use("read_file", path=path) == "x = 2\ny = 1\n"

    await model.use("delete_sandbox")
    assert "there is no sandbox" in await model.use("run_command", command="true")


async def test_an_idle_sandbox_stops_and_the_next_calls_start_it(project: Project) -> None:
    environment = programs.environment() | project.variables
    server = StdioServerParameters(
        command=sys.executable, args=["-m", "prism_cli", "mcp"], env=environment
    )
    async with Client(stdio_client(server)) as client, project.client() as prism:
        model = Model(client)
        model.sandbox = (await model.use("create_sandbox", idle_minutes=0.1)).split()[2]
        assert (await model.use("write_file", path="/workspace/a", content="kept")).endswith("a.")
        sandbox = await prism.connect(model.sandbox)
        await until_result(sandbox.info, lambda it: it.state == "STOPPED")
        assert (await sandbox.info()).reason == "IDLE_TIMEOUT"
        texts = await asyncio.gather(*(model.use("read_file", path="a") for _ in range(3)))
        assert [text.splitlines()[-1] for text in texts] == ["kept"] * 3
        assert any("its programs have ended" in text for text in texts)
        await until_result(sandbox.info, lambda it: it.state == "STOPPED")
        assert await model.use("delete_sandbox") == f"Deleted sandbox {model.sandbox}."


def _deepagents(sandbox: Sandbox) -> Callable[[], str]:
    framework = Mock(BaseSandbox=object, ExecuteResponse=Mock)
    modules = "deepagents.backends.protocol deepagents.backends.sandbox"
    backend = load("deepagents.py", framework, modules)["PrismSandbox"](sandbox)
    return lambda: backend.execute("cat /workspace/a").output


def _smolagents(sandbox: Sandbox) -> Callable[[], str]:
    executor = create_executor(sandbox, Mock(CodeOutput=Mock))
    return lambda: executor.run_code_raise_errors("open('/workspace/a').read()").output


@pytest.mark.parametrize("connect", [_deepagents, _smolagents])
def test_other_integrations_also_start_an_idle_sandbox(
    project: Project, connect: Callable[[Sandbox], Callable[[], str]]
) -> None:
    with project.blocking_client() as prism, prism.create(idle_timeout=2, on_idle="stop") as box:
        box.files.write("/workspace/a", "kept")
        read = connect(box)
        wait_for("the idle stop", lambda: box.info().state == "STOPPED")
        assert "kept" in read()
