"""Each page of docs/sandboxes works from top to bottom, as a reader would type it.

Every command, every Python program and every call of the SDK runs, and must succeed. So a new page
or example needs no entry here, unless it needs one of the things that `Step` lists. Commands in
sentences and tables do not run: tests/unit/test_docs_commands.py checks that they exist.
"""

import asyncio
from pathlib import Path
from typing import Final

import pytest

from tests.rigs.downloads import World
from tests.rigs.programs import ROOT
from tests.rigs.reader import CTRL_C, Reader, Step, forwards, steps_of

PAGES: Final = sorted(ROOT.glob("docs/sandboxes/*.md"))
NEEDS_A_MACHINE: Final = Step(cannot_run="without KVM, a boot takes long; `make vm` tests it")
#: For each page, the examples that need a step, by a text that only this example has.
STEPS: Final = {
    "commands": {
        "print(6 * 7)": Step(shows="42"),
        "shell web": Step(waits_for="# ", keys="echo $((6 * 7)); exit\n", shows="42"),
        "Hello, $NAME": Step(shows="0 Hello, Ada"),
        "make test": Step(before="echo test: | prismctl exec -i web tee Makefile"),
        "show()": Step(shows="test in /tmp"),
        "web pwd": Step(shows="/etc"),
        "ls --watch": Step(
            before="prismctl create ada --label app=ide",
            waits_for="ada",
            keys=CTRL_C,
            status=130,
        ),
        "curl": Step(
            change=("=ide'", "=ide&revision=1'"), waits_for='"ada"', keys=CTRL_C, status=130
        ),
    },
    "compose": {
        "create --compose": Step(shows="(?s)shop-db.*shop-web"),
        "forward": forwards(3000),
        "prismctl rm": Step(then='test -z "$(prismctl ls -o name)"'),
        "prism.compose": Step(shows=r"\d +db"),
    },
    "files": {
        "./result": Step(then="diff -r src result"),
        "other:/tmp": Step(then="prismctl exec other test -f /tmp/src/main.py"),
        "all.tar": Step(then="tar -tf all.tar | grep main.py"),
        "files.upload": Step(shows="main.py", then="grep hello out/notes.txt"),
        "if_sha256": Step(shows="FILE_CHANGED"),
        "files.watch": Step(shows=r"\Acreated /workspace/build\n"),
    },
    "images": {
        "sandbox info": Step(shows=r"Start command: +running for \w+: postgres"),
        "logs -f": Step(waits_for="ready to accept", keys=CTRL_C, status=130),
        "web:v1 --start-command": Step(
            then="prismctl sandbox info web | grep 'running for.*nginx'"
        ),
        "docker save": Step(change=("docker save my-app:v1", "cat my-app.tar"), shows="my-app:v1"),
    },
    "networks": {
        "sandbox connections": Step(
            before="prismctl sandbox update web --allow-dns pypi.org:443; prismctl exec web sh -c "
            "'curl -k https://pypi.org; curl https://files.pythonhosted.org; curl 10.1.2.3:5432; :'"
        ),
        "forward": forwards(8000),
        "--public ": Step(then='curl -fsS "$(prismctl sandbox url web 8000)"'),
        "ssh dev": Step(
            change=("ssh", "ssh -F .ssh/config"),  # ssh ignores HOME
            waits_for="# ",
            keys="exit\n",
            then="prismctl sandbox info dev | grep READY",
        ),
        "project update": Step(before="prismctl project create evals"),
        "exec first": Step(change=("simple/", "v1/models"), shows='"list"'),
        "replay:": Step(then="prismctl exec again curl -s https://pypi.org/v1/models | grep list"),
    },
    "resources": {
        "--memory 256Mi": Step(status=137),
        "prismctl ls": Step(cannot_run="the node would have to run out of memory"),
        "start build": Step(before="prismctl create build; prismctl stop build"),
        "kill -STOP": Step(
            before="prismctl exec --detach web sleep 1d; prismctl exec --detach web tail -F none"
        ),
        "pkill": Step(change=("PROGRAM", "sleep")),
        "--count 200": Step(change=("200", "4")),
        "--count 64": Step(change=("64", "4"), then="prismctl rm -f rank-{1..4}"),
        "create_many": Step(change=("64", "4")),
        "nvidia-smi": Step(shows="/dev/nvidia"),
        "node info": Step(shows="2/8 nvidia.com/gpu allocated"),
    },
    "runtimes": {
        "node info": Step(shows="gvisor"),
        "exec strict": Step(shows="(?s)1024.*read-only"),
        "--runtime vm": NEEDS_A_MACHINE,
        "--privileged": NEEDS_A_MACHINE,
    },
    "secrets": {
        "asks for the value": Step(waits_for="Value: ", keys="the first key\n"),
        "create b": Step(then="prismctl exec b printenv OPENAI_API_KEY | grep 'the first key'"),
        "create c": Step(then="prismctl exec c cat /run/secrets/cert | cmp - cert.pem"),
        "--host": Step(waits_for="Value: ", keys="the-second-key\n"),
        "curl": Step(shows='"list"', then='grep "Bearer the-second-key" "$MIRROR/requests"'),
        "--replace": Step(then="prismctl exec a printenv API_KEY | grep a-token"),
    },
    "snapshots": {
        "eight copies": Step(shows=r"(\S+\n){8}"),
        "sandbox.fork": Step(shows=r"42\s+42"),
        "restore": Step(then="prismctl exec web test -f /workspace/main.py"),
        "# added (A)": Step(shows="C +/workspace/main.py"),
        "--patch": Step(shows=r"(?s)a/main.py.*-print\(42\).*\+print\(43\)"),
        "--tar": Step(then="tar -xOf changes.tar workspace/main.py | grep 43"),
        "snapshot cat": Step(shows=r"print\(42\)"),
        "--to-disk": Step(then="prismctl exec base sh -c 'grep -a http.serve[r] /proc/*/cmdline'"),
    },
    "volumes": {
        "create b": Step(then="prismctl exec a touch /data/x; prismctl exec b test -f /data/x"),
        "import --dir": Step(before="cp -r src imagenet"),
        "import_dir": Step(shows="main.py"),
        "create tools": Step(then="prismctl exec tools test -d /opt/python/bin"),
        "stop app": Step(then="prismctl exec app sh -c 'test -f /app/main.py && ! touch /app/x'"),
    },
    "workspaces": {
        "def workspace": Step(shows="Hello, Ada"),
        "watch": Step(shows="ada READY"),
        "box.restore": Step(shows=r"\['sleep 600'\]"),
        "create db": Step(change=("pg_isready", "true")),  # the stand-in has no schema
    },
}


def test_each_page_begins_with_an_example_that_runs() -> None:
    assert set(STEPS) <= {page.stem for page in PAGES}
    for page in PAGES:
        steps = steps_of(page.read_text("utf-8"), STEPS.get(page.stem, {}))
        assert [step.cannot_run for _, step in steps][:1] == [""], page.name


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
async def test_the_examples_of_a_page_work(world: World, home: Path, page: Path) -> None:
    text = await asyncio.to_thread(page.read_text, "utf-8")
    await Reader(world, home).follow_page(text, STEPS.get(page.stem, {}))
