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
    "workspaces": {"def workspace": Step(shows="Hello, Ada"), "watch": Step(shows="ada READY")},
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
