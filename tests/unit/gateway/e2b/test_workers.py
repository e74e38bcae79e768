"""The processes that build templates: their limits and rights, and that nothing outlives them."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

from prism_client.config import ClientConfig
from prism_contract.errors import PrismError
from prism_contract.rpc import tls
from prism_daemon_base.confinement.files import landlock_version
from prism_daemon_base.process import NOBODY
from prism_gateway.e2b.templates import workers as workers_module
from prism_gateway.e2b.templates.labels import Details
from prism_gateway.e2b.templates.recipes import make_recipe
from prism_gateway.e2b.templates.workers import BuildJob, Message, Workers
from tests.rigs import certificates
from tests.rigs.rights import assert_has_no_rights
from tests.rigs.rpc_servers import add_functions, serving
from tests.rigs.waiting import wait_for

_PROGRAM = "tests.unit.gateway.e2b.hostile_build"


@pytest.fixture(autouse=True)
def program(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers_module, "PROGRAM", _PROGRAM)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, sys.path)))
    monkeypatch.setenv("PRISM_TOKEN", "secret")


def job(what: str) -> BuildJob:
    return BuildJob("1", "a", (what,), make_recipe("a:1", {}, Details()), {})


async def run(what: str, cluster: ClientConfig | None = None) -> list[Message]:
    found: list[Message] = []
    await Workers(2).run("", cluster or ClientConfig(), job(what), found.append)
    return found


@pytest.mark.parametrize(
    ("what", "reason"),
    [
        ("memory", "256 MiB of memory"),
        ("cut", "256 MiB of memory"),
        ("cpu", "CPU time"),
        ("flood", "too much output"),
    ],
)
async def test_build_says_which_limit_has_ended_it(what: str, reason: str) -> None:
    with pytest.raises(PrismError, match=reason):
        await run(what)


async def test_build_has_no_rights_and_no_secrets() -> None:
    first, last = await run("rights")
    found = json.loads(first.line)
    assert last.is_ready
    assert not [name for name in found["environment"] if name.startswith("PRISM")]
    assert found["no_new_privileges"] == "1"
    assert "0" not in found["users"]
    assert found["files"] == ["Dockerfile"]
    assert found["is_confined"] or not landlock_version()


@pytest.mark.parametrize("has_file", [True, False])
async def test_build_trusts_what_the_gateway_trusts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_file: bool
) -> None:
    certificates.make(tmp_path, "control")  # only its owner can enter this directory
    files = certificates.files(tmp_path, "control")
    monkeypatch.setattr(tls, "_identity", tls.Identity(tls.PeerRole.CONTROL, files))
    monkeypatch.chdir(tmp_path)  # the worker has another working directory
    relative = os.path.relpath(files.authorities)  # noqa: ASYNC240
    trust = {"tls_ca": relative} if has_file else {"fingerprint": tls.fingerprint()}
    async with serving(add_functions, {}) as server:
        first, _ = await run("certificate", ClientConfig((str(server.address),), **trust))
    assert first.line == str(os.stat(files.authorities).st_size)


def test_build_ends_with_its_gateway() -> None:
    program = (
        "import asyncio; from tests.unit.gateway.e2b.test_workers import *;"
        f"workers_module.PROGRAM = {_PROGRAM!r};"
        "report = lambda message: print(message.line, flush=True);"
        "asyncio.run(Workers(2).run('', ClientConfig(), job('wait'), report))"
    )
    with tempfile.TemporaryDirectory() as directory:  # the gateway cannot remove its files
        Path(directory).chmod(0o755)
        command = ["env", f"TMPDIR={directory}", sys.executable, "-c", program]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as gateway:
            try:
                assert gateway.stdout is not None
                worker = psutil.Process(int(gateway.stdout.readline()))
                assert_has_no_rights(worker.pid, NOBODY)
            finally:
                gateway.send_signal(signal.SIGKILL)
        wait_for("the end of the worker", lambda: not worker.is_running())
