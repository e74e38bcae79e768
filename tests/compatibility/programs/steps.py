"""What a reader needs besides the text, to follow the pages of the release."""

import ast
import functools
from pathlib import Path
from typing import Final

from tests.compatibility import releases
from tests.rigs.reader import CTRL_C, Step, forwards

#: The pages whose commands depend on each other, so that one shell must run them all.
SCRIPTS: Final = ("docs/rest.md", "docs/guides/moving.md")

_IMPORTS: Final = "import os\nfrom prism_client import *\n"
#: For the fragments of docs/sdk.md, which take a sandbox for granted.
_WEB: Final = f'{_IMPORTS}prism = Prism()\nsandbox = prism.connect("web")\n'
_PLACEHOLDER: Final = Step(cannot_run="it has placeholders; the programs of docs/examples call it")
_SHELL: Final = Step(waits_for="# ", keys="echo $((6 * 7)); exit\n", shows="42")

#: For each page, the examples that need a step, by a text that only this example has.
_STEPS: Final = {
    "README.md": {
        "make up": Step(cannot_run="the cluster runs already"),
        "web bash": _SHELL,
        "prismctl cp": Step(then="prismctl exec web test -f /workspace/src/main.py"),
        "prismctl console": Step(shows="http://"),
    },
    "docs/get-started.md": {
        "print(6 * 7)": Step(shows="42"),
        "python3 - <": Step(shows="from my script"),
        "forward": forwards(8000),
        "web bash": _SHELL,
        "web:index.html": Step(then="grep Hello index.html"),
        "--count 20": Step(change=("20", "4")),
        "ls --label": Step(shows="worker-4"),
        "rm --label": Step(then='test -z "$(prismctl ls -o name)"'),
    },
    "docs/sdk.md": {
        "http.server": Step(change=("...  #", "print(result.stdout)  #"), shows="42"),
        "AsyncSandbox": Step(
            prelude=f"{_IMPORTS}import asyncio\nasync def main():\n  ",
            change=('"pip --version")\n', '"pip --version")\nasyncio.run(main())'),
        ),
        "uname": Step(before="prismctl create web --history 1h", prelude=_IMPORTS, shows="Linux"),
        "prepared.fork": Step(
            prelude=f'{_IMPORTS}prepared = Sandbox.create("python:3.12-slim")\n',
            then="prismctl image ls | grep team/app:v2",
        ),
        "result.txt": Step(before="prismctl exec web touch result.txt"),
        "echo one": Step(prelude=_IMPORTS, shows="echo one > notes.*rm notes"),
        "./agent": Step(
            before="prismctl exec web sh -c 'mkdir /repo; echo 1 >/repo/main.py; "
            'echo "echo 2 >/repo/main.py" >agent; chmod +x agent\'',
            prelude=_WEB,
            shows=r"(?s)a/main.py.*-1\n\+2",
            then="test -s results.tar",
        ),
        "snapshots.open": Step(prelude='name = "ready"\n'),
        "snapshots.delete": Step(prelude='name = prism.connect("web").snapshot()\n'),
        "big.py": Step(prelude=_WEB),
        "prism.compose": Step(
            before="echo 'services: {web: {build: .}, db: {image: python:3.12-slim, "
            "command: python3 -m http.server 5432}}' >compose.yaml",
            prelude=_IMPORTS,
            change=("curl http://db:5432", "getent hosts db"),  # the image has no curl
            shows=r"\d +db",
        ),
        "volumes=": Step(prelude=_IMPORTS, change=("100Gi", "1Gi"), shows="'models'"),
        "secrets=": Step(
            before="prismctl secret create CERT <cert.pem",
            prelude=f'{_IMPORTS}os.environ["API_KEY"] = "a key"\n',
        ),
        "sandbox.exec(...)": _PLACEHOLDER,
        "sandbox.start_exec(...)": _PLACEHOLDER,
        "prism.rollout": Step(prelude="play = lambda sandbox: 1\n"),
        "prism.grade": Step(prelude="check = lambda sandbox: 1\n"),
    },
    "docs/histories.md": {
        "sed -i": Step(shows=r"(?s)2 sed .*main.py.*\n42\n"),
        "--search": Step(
            before="for n in {1..12}; do echo $n; done | python -c 'from prism_client import *\n"
            'for n in open(0): Sandbox.connect("rollout-7").exec(f"echo >>parser.py {n}")\'',
            shows="parser.py",
        ),
        "restore rollout-7": Step(then="prismctl exec rollout-7 tail -1 parser.py | grep 11"),
        "history export": Step(
            change=("parquet run-7/", "jsonl run-7/"),  # Parquet needs an extra of the SDK
        ),
        "step.snapshot)": Step(prelude='step = prism.history("rollout-7")[0]\n'),
        "diff(since=3)": Step(prelude='sandbox = prism.connect("rollout-7")\n'),
        "restore(3)": Step(prelude='sandbox = prism.connect("rollout-7")\n'),
        "sandbox.diff()": Step(prelude='sandbox = prism.connect("rollout-7")\n'),
        "cat log": Step(shows="1\n2\n"),
    },
    "docs/datasets.md": {
        "# or s3": Step(before="cp -r src imagenet"),
        "create --image": Step(change=("3.12", "3.12-slim")),
        "import_dir": Step(change=("3.12", "3.12-slim"), shows="main.py"),
    },
    "docs/downloads.md": {
        "project update": Step(
            before="prismctl project info evals || prismctl project create evals"
        ),
        "recording ls": Step(shows="tb-2026"),
        "recording import": Step(change=(".tar tb-2026", ".tar copy")),
        "recording rm": Step(before="prismctl rm $(prismctl ls -o name)"),
    },
    "docs/rest.md": {
        "alias": Step(
            before="echo fail >.curlrc",  # an error of HTTP ends curl with an error
            # After a real token, this cluster would ask the other pages for one.
            prelude="shopt -s expand_aliases; prismctl() { echo a-token; }\n",
            change=('revision=1"', 'revision=1" || test $? = 28'),  # --max-time ends the watch
            shows=r"\n42\n",
        ),
    },
    "docs/guides/agent-code.md": {
        "Sandbox.create": Step(then="prismctl rm chat-1"),
        "prismctl cp": Step(then="grep done report.txt"),
    },
    "docs/guides/rollouts.md": {"ls --label": Step(shows="rollout-4")},
    "docs/guides/moving.md": {"import docker": Step(shows="hello\n")},
}


def steps_for(page: str) -> dict[str, Step]:
    """Return the steps of a page. Those in this file replace those that the release has."""
    path = Path(page)
    released = _released().get(path.stem, {}) if path.parent.name == "sandboxes" else {}
    return released | _STEPS.get(page, {})


@functools.cache
def _released() -> dict[str, dict[str, Step]]:
    """Return the table with which the release has tested docs/sandboxes."""
    test = releases.source(releases.RELEASED) / "tests/integration/pages/test_sandboxes.py"
    # The rest of that file depends on the rigs of its time.
    (table,) = (
        each.value
        for each in ast.parse(test.read_text(encoding="utf-8")).body
        if isinstance(each, ast.AnnAssign) and ast.unparse(each.target) == "STEPS"
    )
    return eval(ast.unparse(table), {"Step": Step, "forwards": forwards, "CTRL_C": CTRL_C})
