"""The end of a cell's response, which waits for the protection of its files."""

import json
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.operations import files
from prism_contract.causes import KNOWN_RECOVERIES
from prism_contract.errors import SandboxRestoredError
from prism_contract.rpc.channels import extra_metadata
from prism_gateway.e2b.interpreter import cells
from prism_gateway.responses import Receive, Scope, Send


async def test_a_cell_fails_if_its_node_is_lost_before_its_files_are_protected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    spec = pb.SandboxSpec(on_node_loss=pb.ON_NODE_LOSS_RESTORE)
    get_sandbox = AsyncMock(return_value=pb.Sandbox(spec=spec, recoveries=3))

    async def forward(_: Scope, receive: Receive, send: Send) -> None:
        await receive()
        get_sandbox.return_value = pb.Sandbox(spec=spec, recoveries=4)
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": b"{}\n"})

    async def protect(_: object) -> None:
        if dict(extra_metadata.get())[KNOWN_RECOVERIES] == "3":
            raise SandboxRestoredError("it was restarted")

    monkeypatch.setattr(cells, "get_sandbox", get_sandbox)
    monkeypatch.setattr(files, "protect", protect)
    send = AsyncMock()
    await cells.serve_cell(Mock(find=lambda _: (Mock(), "")), "", forward, {}, AsyncMock(), send)
    _, output, end = (call.args[0] for call in send.call_args_list)
    assert output["more_body"]
    assert "it was restarted" in json.loads(end["body"])["value"]
