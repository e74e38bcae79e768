"""The TypeScript commands and programs of docs/rest.md work, and pass a strict type check."""

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from e2b_gateway import run_gateway

DOCS = Path(__file__).parents[3] / "docs"
_GUIDE = (DOCS / "rest.md").read_text().partition("\n## TypeScript\n")[2]
INSTALL, WITH_E2B, WITH_REST = (
    text
    for language, text in re.findall(r"^```(\w*)\n(.*?)^```$", _GUIDE, re.M | re.S)
    if not language
)
#: The first test also installs the packages.
pytestmark = pytest.mark.timeout(900)

Shell = Callable[[str], str]

STREAMS = """
import { createSandbox, deleteSandbox } from "./client";
import { PrismError, run } from "./prism";

const reason = (error: unknown) => (error instanceof PrismError ? error.reason : error);
console.log(await run("missing", ["true"], () => {}).catch(reason));

const { data: { id } } = await createSandbox({ body: {} });
// This command ends only if its first output arrives while it runs.
const wait = "mkfifo go; echo ready; read line < go; exit 3";
const release = () => void run(id, ["sh", "-c", "echo > go"], () => {});
const { exitCode } = await run(id, ["sh", "-c", wait], release);
console.log(exitCode);
await deleteSandbox({ path: { sandbox: id } });
"""


@pytest.fixture(scope="module")
def shell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    """Runs commands in a copy of the examples, after the first commands of the guide."""
    assert shutil.which("npm"), "these tests need Node.js: apt-get install nodejs npm"
    folder = tmp_path_factory.mktemp("typescript") / "examples"
    generated = shutil.ignore_patterns("node_modules", "client", "package-lock.json")
    shutil.copytree(DOCS / "examples" / "typescript", folder, ignore=generated)
    with run_gateway() as url:
        variables = {name: text for name, text in os.environ.items() if not name.startswith("E2B_")}

        def run(script: str) -> str:
            command = ("bash", "-ec", script.replace("http://127.0.0.1:8080", url))
            return subprocess.check_output(command, cwd=folder, env=variables, text=True)

        printed = run(f"{INSTALL}echo $PRISM_URL $PRISM_TOKEN")
        variables["PRISM_URL"], variables["PRISM_TOKEN"] = printed.split()[-2:]
        try:
            yield run
        finally:
            subprocess.run(("prismctl", "token", "revoke", "typescript"), check=True)


def sandboxes() -> set[str]:
    command = ("prismctl", "ls", "--state", "ready", "-o", "name")
    return set(subprocess.check_output(command, text=True).split())


def test_the_program_with_the_package_of_e2b(shell: Shell) -> None:
    before = sandboxes()
    expected = ["42", "one", "two", "0,128,255", "print(6 * 7)", "true", "true", "3"]
    assert shell(WITH_E2B).splitlines() == expected
    assert sandboxes() <= before


def test_the_program_with_a_generated_client(shell: Shell) -> None:
    before = sandboxes()
    expected = ["42", "0", "3", "0,128,255", "42", "data.bin", "data.bin", "FILE_NOT_FOUND"]
    assert shell(WITH_REST).splitlines()[-len(expected) :] == expected
    assert sandboxes() <= before


def test_types_are_right_and_streams_deliver_output_and_errors(shell: Shell) -> None:
    shell(f"cat > streams.ts <<'END'{STREAMS}END\nnpx openapi-ts\nnpx tsc >&2")
    assert shell("npx tsx streams.ts").split() == ["NOT_FOUND", "3"]
