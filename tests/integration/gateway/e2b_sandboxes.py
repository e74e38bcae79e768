"""Servers and open streams in sandboxes of E2B's API."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.rigs.gateway import E2BSandbox

SLEEP = {"cmd": "/bin/sleep", "args": ["600"]}
TERMINAL = {"size": {"rows": 24, "cols": 80}}


def serve(sandbox: E2BSandbox, program: str, port: int) -> None:
    """Start a server of this folder in a sandbox, and wait until it answers."""
    code = Path(__file__).with_name(program).read_bytes()
    sandbox.gateway.request("POST", f"/files?path={program}", code, sandbox.headers())
    start = f"python3 {program} {port} >/dev/null 2>&1"
    sandbox.run(f"{start} & until curl localhost:{port}; do sleep .1; done")


def open_streams(sandbox: E2BSandbox) -> list[Iterator[dict[str, Any]]]:
    """Begin each kind of stream that E2B's API has."""
    command = sandbox.follow("process.Process/Start", process=SLEEP)
    others = [
        sandbox.follow("process.Process/Connect", process=next(command)["event"]["start"]),
        sandbox.follow("process.Process/Start", process=SLEEP, pty=TERMINAL),
        sandbox.follow("filesystem.Filesystem/WatchDir", path="/etc"),
    ]
    for each in others:
        assert "error" not in next(each)
    return [command, *others]


def check_ends(streams: list[Iterator[dict[str, Any]]], code: str, words: str) -> None:
    for [end] in streams:
        assert end["error"]["code"] == code
        assert words in end["error"]["message"]
