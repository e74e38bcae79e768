"""Each page of docs/sandboxes works from top to bottom, as a reader would type it.

Every command, every Python program and every call of the SDK runs, and must succeed. So a new page
or example needs no entry here, unless it needs one of the things that `Step` lists. Commands in
sentences and tables do not run: tests/unit/test_docs_commands.py checks that they exist.
"""

import asyncio
import contextlib
import re
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

from tests.rigs.downloads import World
from tests.rigs.programs import ROOT
from tests.rigs.runbooks import Example, Terminal, examples

PAGES: Final = sorted(ROOT.glob("docs/sandboxes/*.md"))
CTRL_C: Final = "\x03"
#: The variables that calls of the SDK in sentences use.
PRELUDE: Final = """from prism_client import Prism, Sandbox
prism, images = Prism(), ["python:3.12-slim"]
"""


@dataclass(frozen=True, slots=True)
class Step:
    """What the reader does and sees at one example.

    Attributes:
        before: A command that prepares what the page takes for granted.
        change: A text in the example, and the text that the test uses instead.
        waits_for: The output after which the reader runs `meanwhile`, and then types `keys`.
        shows: A regular expression that the output contains.
        then: A command that must succeed afterwards.
        status: The exit status.
        cannot_run: Why the example does not run here.
    """

    before: str = ""
    change: tuple[str, str] = ("", "")
    waits_for: str = ""
    meanwhile: str = ""
    keys: str = ""
    shows: str = ""
    then: str = ""
    status: int = 0
    cannot_run: str = ""


def forwards(port: int) -> Step:
    """Return the step in which the reader opens a forwarded port, and then presses Ctrl-C."""
    opens = f"curl -fsS --retry 5 --retry-all-errors localhost:{port}"  # the server may still start
    return Step(waits_for=str(port), meanwhile=opens, keys=CTRL_C, status=130)


#: For each page, the examples that need a step, by a text that only this example has.
STEPS: Final = {
    "README": {"print(6 * 7)": Step(shows="42")},
    "builds": {
        "--start-command": Step(then="prismctl sandbox info web | grep 'running for.*nginx'"),
    },
    "commands": {
        "uname": Step(shows="Linux"),
        "shell web": Step(waits_for="# ", keys="echo $((6 * 7)); exit\n", shows="42"),
        "make test": Step(before="echo test: | prismctl exec -i web tee Makefile"),
    },
    "compose": {
        "create --compose": Step(shows="(?s)shop-db.*shop-web"),
        "forward": forwards(3000),
        "prismctl rm": Step(then='test -z "$(prismctl ls -o name)"'),
    },
    "files": {
        "./result": Step(then="diff -r src result"),
        "other:/tmp": Step(then="prismctl exec other test -f /tmp/src/main.py"),
        "files.watch": Step(shows=r"\Acreated /workspace/build\n"),
    },
    "gpus": {
        "nvidia-smi": Step(shows="/dev/nvidia"),
        "node info": Step(shows="2/8 nvidia.com/gpu allocated"),
    },
    "images": {
        "sandbox info": Step(shows=r"Start command: +running for \w+: postgres"),
        "logs -f": Step(waits_for="ready to accept", keys=CTRL_C, status=130),
        "sandbox attach": Step(waits_for="ready to accept", keys=CTRL_C, status=130),
        "forward": forwards(5432),
        "docker save": Step(change=("docker save my-app:v1", "cat my-app.tar"), shows="my-app:v1"),
    },
    "networks": {
        "sandbox connections": Step(
            before="prismctl sandbox update web --allow-dns pypi.org:443; prismctl exec web sh -c "
            "'curl -k https://pypi.org; curl https://files.pythonhosted.org; curl 10.1.2.3:5432; :'"
        ),
    },
    "ports": {
        "forward": forwards(8000),
        "--public ": Step(then='curl -fsS "$(prismctl sandbox url web 8000)"'),
        "ssh dev": Step(
            change=("ssh", "ssh -F .ssh/config"),  # ssh ignores HOME
            waits_for="# ",
            keys="exit\n",
            then="prismctl sandbox info dev | grep READY",
        ),
    },
    "priorities": {
        "--count 200": Step(change=("200", "4")),
        "--count 64": Step(change=("64", "4"), then="prismctl rm -f rank-{1..4}"),
        "create_many": Step(change=("64", "4")),
    },
    "resources": {
        "--memory 256Mi": Step(status=137),
        "prismctl ls": Step(cannot_run="the node would have to run out of memory"),
        "start build": Step(before="prismctl create build; prismctl stop build"),
        "kill -STOP": Step(
            before="prismctl exec --detach web sleep 1d; prismctl exec --detach web tail -F none"
        ),
        "pkill": Step(change=("PROGRAM", "sleep")),
    },
    "runtimes": {
        "--runtime vm": Step(cannot_run="without KVM, a boot takes long; `make vm` tests it"),
        "node info": Step(shows="gvisor"),
    },
    "secrets": {
        "create API_KEY": Step(waits_for="Value: ", keys="the first key\n"),
        "create b": Step(then="prismctl exec b printenv OPENAI_API_KEY | grep 'the first key'"),
        "create c": Step(then="prismctl exec c cat /run/secrets/cert | cmp - cert.pem"),
        "--host": Step(waits_for="Value: ", keys="the-second-key\n"),
        "curl": Step(shows='"list"', then='grep "Bearer the-second-key" "$MIRROR/requests"'),
    },
    "sessions": {"show()": Step(shows="test in /tmp"), "work pwd": Step(shows="/etc")},
    "snapshots": {
        "--count 8": Step(shows=r"(\S+\n){8}"),
        "restore": Step(then="prismctl exec web test -f /workspace/main.py"),
        "# added (A)": Step(shows="C +/workspace/main.py"),
        "--patch": Step(shows=r"(?s)a/main.py.*-print\(42\).*\+print\(43\)"),
        "--tar": Step(then="tar -xOf changes.tar workspace/main.py | grep 43"),
        "snapshot cat": Step(shows=r"print\(42\)"),
    },
    "volumes": {
        "create b": Step(then="prismctl exec a touch /data/x; prismctl exec b test -f /data/x"),
        "stop app": Step(then="prismctl exec app sh -c 'test -f /app/main.py && ! touch /app/x'"),
    },
}


class Reader:
    """A person who follows a page in a terminal."""

    def __init__(self, world: World, home: Path) -> None:
        self._home = home
        self._shell = ["nsenter", f"--net={world.control.network}", "bash", "-euo", "pipefail"]
        self._variables = {
            "HOME": str(home),
            "XDG_CONFIG_HOME": f"{home}/.config",
            "TERM": "dumb",
            "NO_PROXY": "*",
            "no_proxy": "*",
            "PRISM_API": world.control.api,
            "MIRROR": str(world.directory),
            "TOKEN": "a-token",
            "COLUMNS": "160",
            "LINES": "40",  # in a narrow window, tables lose columns
            "PYTHONDONTWRITEBYTECODE": "",  # else each prismctl may compile its modules again
        }

    def follow(self, example: Example, step: Step) -> None:
        if step.before:
            self._run(step.before, Step())
        output = self._run(command_of(example).replace(*step.change), step)
        assert re.search(step.shows, output), f"{example.code}\n{output}"
        assert outline(example.output) <= outline(output), f"{example.code}\n{output}"
        if step.then:
            self._run(step.then, Step())

    def _run(self, command: str, step: Step) -> str:
        started = Terminal([*self._shell, "-c", command], self._home, **self._variables)
        with contextlib.closing(started) as terminal:
            terminal.wait_for(step.waits_for)
            if step.meanwhile:
                self._run(step.meanwhile, Step())
            terminal.type(step.keys)
            assert terminal.wait() == step.status, f"{command}\n{terminal.output}"
            return terminal.output


def command_of(example: Example) -> str:
    if example.language == "sh":
        return example.code
    program = example.code
    if example.language == "call":
        has_sandbox = program.startswith("sandbox.")
        program = PRELUDE + ('sandbox = prism.connect("web")\n' if has_sandbox else "") + program
    else:
        assert example.language == "python", f"the test cannot run {example.language}"
    return f"python -c {shlex.quote(program)}"


def outline(output: str) -> set[str]:
    """Return the lines of some output, without the figures that differ from run to run."""
    masked = re.sub(r"\d[\d.]*(Ki|Mi|ms|s)?", "#", output)
    return {" ".join(line.split()) for line in masked.splitlines()}


def steps_of(page: Path) -> list[tuple[Example, Step]]:
    """Return the examples of a page that are commands or programs, each with its step."""
    found = [each for each in examples(page.read_text("utf-8")) if each.language != "yaml"]
    steps = [Step()] * len(found)
    for text, step in STEPS.get(page.stem, {}).items():
        matches = [number for number, each in enumerate(found) if text in each.code]
        assert len(matches) == 1, f"{len(matches)} examples of {page.name} contain {text!r}"
        steps[matches[0]] = step
    return list(zip(found, steps, strict=True))


def save_compose_file(page: Path, home: Path) -> None:
    if files := [it.code for it in examples(page.read_text("utf-8")) if it.language == "yaml"]:
        assert page.stem == "compose", "no command reads this YAML"
        assert len(files) == 1, "no command reads this YAML"
        (home / "compose.yaml").write_text(files[0])


def test_each_page_begins_with_an_example_that_runs() -> None:
    assert set(STEPS) <= {page.stem for page in PAGES}
    for page in PAGES:
        assert [step.cannot_run for _, step in steps_of(page)][:1] == [""], page.name


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
async def test_the_examples_of_a_page_work(world: World, home: Path, page: Path) -> None:
    save_compose_file(page, home)
    reader = Reader(world, home)
    try:
        for example, step in steps_of(page):
            if not step.cannot_run:
                await asyncio.to_thread(reader.follow, example, step)
    finally:
        await world.prism.delete_many(await world.prism.sandboxes())
