"""The model has replaced the server of SWE-ReX."""

import gzip
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from swerex.exceptions import CommandTimeoutError, SwerexException
from swerex.runtime.abstract import ReadFileRequest, UploadRequest

from prism_client.integrations.swe_rex import PrismDeployment

#: Answers each request with the content of /response.
SERVER = """
import socket
def main():
    listener = socket.create_server(("", 8000))
    open("/response", "wb").write(%r)
    connections = []
    while True:
        connections.append(listener.accept()[0])
        connections[-1].recv(65536)
        connections[-1].sendall(open("/response", "rb").read())
"""
ALIVE = b'{"is_alive": true}'
READ = ReadFileRequest(path="/answer")


def response(body: bytes, *headers: str, status: int = 200) -> bytes:
    headers = headers or (f"Content-Length: {len(body)}",)
    lines = (f"HTTP/1.1 {status} X", "Content-Type: application/json", *headers, "", "")
    return "\r\n".join(lines).encode() + body


@pytest.fixture
async def deployment(tmp_path: Path) -> AsyncIterator[PrismDeployment]:
    (tmp_path / "swerex").mkdir()
    (tmp_path / "swerex/server.py").write_text(SERVER % response(ALIVE))
    deployment = PrismDeployment(image="host", server_directory=str(tmp_path))
    await deployment.start()
    yield deployment
    await deployment.stop()


async def test_responses_have_a_limit_and_cannot_redirect(deployment: PrismDeployment) -> None:
    packed = gzip.compress(ALIVE)
    runtime = deployment.runtime
    for data, message in {
        response(packed, f"Content-Length: {len(packed)}", "Content-Encoding: gzip"): "unknown",
        response(b"", f"Content-Length: {64 * 2**20 + 1}"): "raise response_limit",
        response(b"", "Transfer-Encoding: chunked"): "unknown",
        response(b"", "Connection: close"): "unknown",
        response(b"", "Content-Length: 0", "Location: http://127.0.0.1:1", status=307): "redirect",
    }.items():
        deployment.sandbox.files.write("/response", data)
        with pytest.raises(SwerexException, match=message):
            await runtime.read_file(READ)
        with pytest.raises(SwerexException, match=message):
            await runtime.upload(UploadRequest(source_path=__file__, target_path="/file"))
        assert message in (await runtime.is_alive()).message


async def test_server_runs_no_code_here(deployment: PrismDeployment, tmp_path: Path) -> None:
    mark = tmp_path / "mark"
    for name, message, expected in [
        ("os.system", f"touch {mark}", SwerexException),
        ("builtins.exec", f"open('{mark}', 'w')", SwerexException),
        ("builtins.SystemExit", "", SwerexException),
        ("prism_client.integrations.faults.ClusterFaultError", "", SwerexException),
        ("builtins.FileNotFoundError", "", FileNotFoundError),
        ("swerex.exceptions.CommandTimeoutError", "", CommandTimeoutError),
    ]:
        body = json.dumps({"swerexception": {"class_path": name, "message": message}})
        deployment.sandbox.files.write("/response", response(body.encode(), status=511))
        assert not await deployment.is_alive()
        assert not mark.exists()
        with pytest.raises(expected):
            await deployment.runtime.read_file(READ)
