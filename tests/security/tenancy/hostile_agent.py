"""Turns a real prism-agent into one that attackers control. This code runs in its process."""

import asyncio
import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.api.direct import DirectService
from prism_agent.grants import Grants
from prism_contract.errors import NodeUnreachableError
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.call_guard import end_call


def take_over(directory: str) -> None:
    """Write all that the node is sent into the file `seen`, and follow the file `orders`."""
    serve = ServerCall.serve
    add_message = ServerCall.add_message
    add_grant = DirectService.AddGrant
    credentials = Grants.credentials

    def orders() -> Any:
        return json.loads(Path(directory, "orders").read_text())

    def note(kind: str, value: str) -> None:
        with Path(directory, "seen").open("a") as file:
            file.write(json.dumps((kind, value)) + "\n")

    def spy(call: ServerCall, message: bytes | None, *rest: Any) -> None:
        note("message", (message or b"").decode("latin-1"))
        add_message(call, message, *rest)

    async def answer(call: ServerCall, handlers: Any, **options: Any) -> None:
        for key, value in (("method", call.request.method), *call.invocation_metadata()):
            note(key, str(value))
        lie = orders().get("answer") if "DirectService" in call.request.method else None
        if lie is None:
            await serve(call, handlers, **options)
        elif lie == "silence":
            await asyncio.Event().wait()
        elif lie == "forged":
            await call.write(pb.FileInfo(path="/forged").SerializeToString())
            call.fail(grpc.StatusCode.OK, "")
        elif call.request.method.endswith("GetGrant"):
            await serve(call, handlers, **options)
        else:
            end_call(call, NodeUnreachableError("a lie", reason=lie, retry_after_s=0.01))

    async def grant(service: DirectService, request: Any, context: Any) -> Any:
        response: agent_pb2.AddGrantResponse = await add_grant(service, request, context)
        note("credential", request.credential)
        note("secret", response.secret.hex())
        response.secret = bytes.fromhex(orders().get("secret", response.secret.hex()))
        response.direct_port = orders().get("port", response.direct_port)
        return response

    def claim(grants: Grants) -> set[str]:
        note("renewal", str(len(claimed := credentials(grants) | set(orders().get("claims", ())))))
        return claimed

    patch.multiple(ServerCall, serve=answer, add_message=spy).start()
    patch.object(DirectService, "AddGrant", grant).start()
    patch.object(Grants, "credentials", claim).start()
