"""The installation of gVisor, the search for a usable runsc, and changes of limits."""

import hashlib
import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from typing import Final
from unittest.mock import Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.runtime.gvisor import bundle
from prism_agent.runtime.gvisor import release as gvisor_release
from prism_agent.runtime.gvisor.release import find_runsc
from prism_agent.runtime.gvisor.runtime import GvisorRuntime
from prism_agent.storage.journal import Journal
from tests import needs

_SCRIPT: Final = Path(__file__).parents[4] / "deploy" / "fetch_gvisor.sh"
_PATH: Final = os.environ["PATH"]
_OLD: Final = f"runsc version 0.0~{gvisor_release.OLDEST}.0\n"
_CURRENT: Final = f"runsc version release-{gvisor_release.RECOMMENDED}.0\n"


def fake_runsc(path: Path, output: str) -> Path:
    """Write a program that prints `output` when it is called with --version."""
    path.write_text(f"#!/bin/sh\n[ $1 = --version ] && printf '%s' '{output}'\n")
    path.chmod(0o755)
    return path


@pytest.fixture(autouse=True)
def no_runsc_installed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv(gvisor_release.VARIABLE, raising=False)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(gvisor_release, "_INSTALL_PATHS", (str(tmp_path / "own" / "runsc"),))
    (tmp_path / "bin").mkdir()
    (tmp_path / "own").mkdir()


@pytest.mark.parametrize(
    ("output", "version"),
    [
        ("runsc version 0.0~20240729.0\nspec: 1.2.0\n", "0.0~20240729.0"),
        ("runsc version release-20250312.0\nspec: 1.1.0-rc.1\n", "release-20250312.0"),
    ],
)
def test_new_release_is_used_although_an_old_one_is_in_the_path(
    tmp_path: Path, output: str, version: str
) -> None:
    fake_runsc(tmp_path / "bin" / "runsc", "runsc version 0.0~20221219.0\n")
    path = fake_runsc(tmp_path / "own" / "runsc", output)
    runsc = find_runsc()
    assert runsc.path == str(path)
    assert runsc.version == version
    assert "lacks security fixes" in str(runsc.warning)


@pytest.fixture
def archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A release on a local server, which has the layout of the official one."""
    files = tmp_path / "files"
    (files / "gvisor-bin").mkdir(parents=True)
    fake_runsc(files / "runsc", _CURRENT)
    fake_runsc(files / "gvisor-bin" / "gvisor_sentry", "")
    name = tmp_path / f"{gvisor_release.RECOMMENDED}.0" / os.uname().machine / "gvisor"
    path = Path(shutil.make_archive(str(name), "bztar", files))
    digest = hashlib.sha512(path.read_bytes()).hexdigest()
    Path(f"{path}.sha512").write_text(f"{digest}  {path.name}\n")
    handler = partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        monkeypatch.setenv("GVISOR_MIRROR", f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield path
        server.shutdown()


def fetch(*arguments: str | Path, digest: str = "") -> subprocess.CompletedProcess[str]:
    variables = {
        "PATH": _PATH,
        "GVISOR_MIRROR": os.environ["GVISOR_MIRROR"],
        "GVISOR_SHA512": digest,
    }
    command = [_SCRIPT, *arguments]
    return subprocess.run(
        command, env=variables, umask=0o077, capture_output=True, text=True, check=False
    )


@needs.programs("curl", "bzip2")
def test_the_installed_release_is_used_in_place_of_old_ones(tmp_path: Path, archive: Path) -> None:
    fake_runsc(tmp_path / "bin" / "runsc", _OLD)
    fake_runsc(tmp_path / "own" / "runsc", _OLD)
    result = fetch(tmp_path / "own")
    assert result.returncode == 0, result.stderr
    runsc = find_runsc()
    assert runsc.is_current
    assert runsc.warning is None
    directory = Path(runsc.path).parent
    for path in (directory, directory / "gvisor-bin" / "gvisor_sentry"):
        assert path.stat().st_mode & 0o777 == 0o755
    archive.unlink()
    assert "already installed" in fetch(tmp_path / "own").stdout
    assert "already installed" in fetch("--debian", tmp_path / "own").stdout


@needs.programs("curl", "bzip2")
def test_a_digest_is_not_taken_from_a_mirror_without_tls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GVISOR_MIRROR", "http://mirror.invalid")
    result = fetch(tmp_path / "own")
    assert result.returncode == 1
    assert "set GVISOR_SHA512" in result.stderr


@needs.programs("curl", "bzip2")
@pytest.mark.parametrize("fault", ["changed", "no digest", "empty digest", "pinned"])
def test_an_archive_without_the_right_digest_is_not_installed(
    tmp_path: Path, archive: Path, fault: str
) -> None:
    old = fake_runsc(tmp_path / "own" / "runsc", _OLD)
    if fault == "changed":
        archive.write_bytes(archive.read_bytes() + b"\0")
    elif fault == "no digest":
        Path(f"{archive}.sha512").unlink()
    elif fault == "empty digest":
        Path(f"{archive}.sha512").write_text("")
    result = fetch(old.parent, digest="0" * 128 if fault == "pinned" else "")
    assert result.returncode == 1
    assert ("cannot download" if fault == "no digest" else "SHA-512") in result.stderr
    assert list(old.parent.iterdir()) == [old]
    assert not find_runsc().is_current


async def test_a_lower_process_limit_takes_no_threads_from_a_running_kernel(tmp_path: Path) -> None:
    journal = Journal(tmp_path / "own")
    directory = journal.directory("sb") / "bundle"
    directory.mkdir(parents=True)
    arguments = ("supervisor", "supervise", "shared", "1024", "49999", "node/sb")
    bundle.write_bundle(directory, bundle.BundleSettings("sb", 1 << 20, 1, arguments))
    cgroups = Mock()
    runtime = GvisorRuntime(Mock(path=tmp_path, network_volumes=None), journal, cgroups)
    spec = sandbox_pb2.SandboxSpec(limits=sandbox_pb2.Limits(processes_max=10))
    with pytest.raises(OSError, match="only after a restart"):
        await runtime.resize(Mock(sandbox_id="sb", runtime_state={"cgroup": "sb"}), spec)
    assert cgroups.set_limits.call_args.args[1].processes_max > 50_000
