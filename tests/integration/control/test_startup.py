"""Errors that `prismd` reports at its start, and how it stops."""

import re
import signal
from pathlib import Path

import grpc
import pytest
from prism.sandbox.v1 import sandbox_pb2

from tests.rigs.cluster import Cluster
from tests.rigs.programs import run_prismd
from tests.rigs.waiting import wait_for

ANY = ("--raft=127.0.0.1:0", "--api=127.0.0.1:0", "--metrics=127.0.0.1:0")


def test_startup_error_is_one_line_that_names_the_flag(tmp_path: Path) -> None:
    def check(pattern: str, *flags: str) -> None:
        ended = run_prismd(*ANY, f"--data-dir={tmp_path / 'new'}", "--bootstrap", *flags, status=1)
        (line,) = ended.stderr.splitlines()
        assert re.search(pattern, line), line

    check("--log-file.*No such file", "--log-file=/no/such/directory/log")
    check("--audit-log", "--audit-log=/no/such/directory/log")
    check("--data-dir.*Not a directory", "--data-dir=/dev/null/x")
    doubtful = run_prismd(
        "--insecure", "--api=0.0.0.0:1", "--advertise=h", "--data-dir=/dev/null/x", status=1
    )
    assert "--insecure: nothing is encrypted" in doubtful.stderr
    with Cluster(tmp_path, 1) as one:
        (node,) = one.nodes
        for flag in ("--raft", "--api", "--metrics"):
            check(f"{flag}.*in use", f"{flag}={node.api}")
        check("--data-dir.*in use", f"--data-dir={node.data}")
        node.create("still-serves")
        node.signal(signal.SIGINT)
        assert node.wait() == 0
        assert "Traceback" not in node.log
        check("--name", f"--data-dir={node.data}", "--name=another")


def test_sigterm_ends_the_process_although_streams_are_open(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as one:
        (node,) = one.nodes
        watch = node.sandboxes.WatchSandboxes(sandbox_pb2.WatchSandboxesRequest())
        next(watch)
        waiting = node.sandboxes.CreateSandbox.future(
            sandbox_pb2.CreateSandboxRequest(name="waits", wait_until=sandbox_pb2.WAIT_UNTIL_READY),
            timeout=60,
        )
        wait_for("it is committed", lambda: [s for s in node.list_all() if s.name == "waits"])
        node.signal(signal.SIGTERM)
        assert node.wait(30.0) == 0
        assert waiting.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)
        with pytest.raises(grpc.RpcError):
            list(watch)
        assert "Traceback" not in node.log
        assert "ERROR" not in node.log
