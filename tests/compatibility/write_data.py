"""Writes data with the SDK and `prismctl` of an earlier commit: `python write_data.py PART`.

The Python of that commit runs this program, so it never follows changes of today's SDK. It reads
PRISM_API and PRISM_TOKEN, and uses its working directory. Tests import only its constants.
"""

import random
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

#: No registry has these images.
BASE: Final = "127.0.0.1:9/base:1"
APP: Final = "127.0.0.1:9/app:1"
SECRET: Final = "pässword with = and spaces"
#: It has several chunks.
LARGE: Final = random.Random(1).randbytes(1_500_000)
#: Makes files of each kind in the working directory, and removes a file of the image.
FILL: Final = """
mkdir -p deep/er empty && echo "$MARK" > deep/er/mark && ln deep/er/mark hard && ln -s deep/er soft
echo private > 'ä b' && chmod 640 'ä b' && chown 12:34 'ä b' && touch -d '2020-02-03 04:05:06' 'ä b'
rm -f /etc/passwd
"""
#: Waits for the file `go`, so its output has a part from before and one from after the upgrade.
WAITER: Final = (
    "echo before; echo $$ > /pid; until [ -e /go ]; do sleep 0.1; done; echo after; exit 7"
)


def _prismctl(*arguments: str, text: str = "") -> str:
    command = [sys.executable, "-m", "prism_cli", *arguments]
    return subprocess.run(command, input=text, text=True, stdout=subprocess.PIPE, check=True).stdout


def _fill(sandbox: Any, directory: str, mark: str) -> None:
    sandbox.exec(f"mkdir -p {directory}", check=True)
    sandbox.files.write(f"{directory}/large", LARGE)
    sandbox.exec(f"set -e{FILL}", cwd=directory, env={"MARK": mark}, check=True)


def _episode(prism: Any, name: str) -> Any:
    sandbox = prism.create(BASE, name=name, history="7d", labels={"run": name})
    sandbox.files.write("/answer", "one\n")
    sandbox.exec("echo two >> /answer; echo printed; exit 3")
    return sandbox


def _score(prism: Any, name: str) -> None:
    prism.histories.annotate(name, scores={"reward": 0.25}, metadata={"task": f"ä/{name}"})


def write_secret(prism: Any) -> None:
    """Write a secret."""
    prism.secrets.create("API_KEY", SECRET)


def write_most(prism: Any) -> None:
    """Write all that is not a sandbox which runs, or a history outside of the archive."""
    write_secret(prism)
    _prismctl("project", "create", "evals", "--cpu=3", "--sandboxes=7", "--history=2d")
    token = _prismctl("--project=evals", "token", "create", "ci", "--role=viewer", "--ttl=30d")
    Path("token").write_text(token.strip())
    Path("revoked").write_text(_prismctl("token", "create", "gone", "--role=admin").strip())
    _prismctl("token", "revoke", "gone")
    _prismctl("login", "--default", text=token)
    _prismctl("image", "login", "127.0.0.1:9", "-u", "me", "--password-stdin", text="password")
    _prismctl("image", "import", "v1.tar", BASE)

    prism.volumes.create("data", size="64Mi")
    with prism.create(BASE, volumes={"data": "/volume"}) as sandbox:
        _fill(sandbox, "/volume", "volume")
    sandbox = prism.create(BASE, name="stopped", env={"A": "1"}, labels={"k": "v"}, memory="200Mi")
    _fill(sandbox, "/saved", "saved")
    sandbox.commit(APP)
    sandbox.snapshot("first", labels={"level": "1"})
    _fill(sandbox, "/later", "later")
    sandbox.snapshot("second", ttl="1d")
    _fill(sandbox, "/own", "stopped")
    sandbox.stop()

    _episode(prism, "archived").delete()
    _score(prism, "archived")


def write_rest(prism: Any) -> None:
    """Write a finished history, and start the sandboxes that run."""
    _episode(prism, "finished").delete()
    _score(prism, "finished")
    _episode(prism, "live")
    _score(prism, "live")

    sandbox = prism.create(BASE, name="running", secrets=["API_KEY"], ttl="1d")
    _fill(sandbox, "/own", "running")
    sandbox.exec("cd /own; export KEPT=yes", session="main", check=True)
    Path("exec").write_text(sandbox.start_exec(WAITER).id)
    sandbox = prism.create(BASE, name="paused")
    _fill(sandbox, "/own", "paused")
    sandbox.pause()


def write_backup(_: Any) -> None:
    """Write a backup."""
    _prismctl("backup", "backup")


if __name__ == "__main__":
    from prism_client import Prism

    with Prism(request_timeout=120) as _prism:
        globals()[f"write_{sys.argv[1]}"](_prism)
