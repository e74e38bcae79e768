"""What a sandbox brings from another node is hostile, and must not end the agent."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from prism_agent.network.proxy.authority import issue, open_authority, write_authority
from prism_agent.sandboxes.execs.exec import load_execs

_RECORD = {
    "exec_id": "ex", "number": 1, "request_id": "", "digest": "", "argv": [], "start_time_s": 0,
    "oom_kills": 0, "stdin": False,
}  # fmt: skip


@pytest.mark.parametrize(
    "line",
    [
        json.dumps(_RECORD).encode().replace(b'"ex"', b'"\xff"'),
        json.dumps(_RECORD | {"number": 10**300}).encode(),
        b'{"x":' + b"[" * 100_000,
    ],
    ids=["no UTF-8", "the name of another file", "too deep"],
)
def test_a_forged_record_of_an_exec_is_left_out(tmp_path: Path, line: bytes) -> None:
    (tmp_path / "0.records").write_bytes(b"1 " + line)
    assert load_execs(cast("Any", SimpleNamespace(records=tmp_path, directory=tmp_path)))[0] == []


def test_a_forged_authority_is_replaced_and_a_real_one_stays(tmp_path: Path) -> None:
    write_authority(tmp_path, b"x-----END PRIVATE KEY-----\n")
    authority = open_authority(tmp_path, ["example.org"])
    assert issue(authority, ["example.org"])
    assert open_authority(tmp_path, ["example.org"]) == authority
