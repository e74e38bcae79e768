"""The mirror, with scripted models: Anthropic's Messages API and OpenAI's Responses API.

    python -m tests.downloads.coding_agents.models DIRECTORY

Each model fixes calc.js with its program's tool for edits, runs the test, commits, and repeats the
last line of the output. The answer with the test waits until somebody has written to the named pipe
DIRECTORY/gate, if that exists. For the prompt `DELEGATE`, a subagent of Claude Code counts to four
instead, and its third command waits there.
"""

import base64
import contextlib
import hashlib
import json
import re
import secrets
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from tests.rigs.fakes import download_mirror as mirror

_TEST: Final = "npm install --no-save is-number && node test.js && git commit -qam 'Fix add'"
_OLD = "exports.add = (a, b) => a - b;"
_NEW = "exports.add = (a, b) => a + b;"
_PATCH: Final = f"*** Begin Patch\n*** Update File: calc.js\n@@\n-{_OLD}\n+{_NEW}\n*** End Patch\n"
DELEGATE: Final = "Let a subagent count"
_COUNT: Final = "Count in the file log"
_WEBSOCKET: Final = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"

Json = dict[str, Any]


def _wait_at_gate() -> None:
    with contextlib.suppress(FileNotFoundError):
        Path("gate").read_bytes()
        Path("gate").unlink()


def _summary(results: list[Any]) -> str:
    passed = re.search(r"\d+ tests? passed", json.dumps(results))
    return f"I fixed add() and committed it: {passed[0]}." if passed else f"Failed: {results}"


def _results(request: Json) -> list[Json]:
    blocks = [it for each in request["messages"] for it in each["content"] if isinstance(it, dict)]
    return [each for each in blocks if each["type"] == "tool_result"]


def claude(request: Json, command: str = _TEST) -> Iterator[Json]:
    results = _results(request)
    if not request.get("tools"):  # such as the request for a title
        return _claude_reply(request, "Fix add")
    prompt = json.dumps(request["messages"][0])
    if DELEGATE in prompt:
        return _claude_reply(request, _delegate(request))
    if _COUNT in prompt:
        if len(results) == 2:
            _wait_at_gate()
        count = ("Bash", {"command": f"echo {len(results) + 1} >> log"})
        return _claude_reply(request, count if len(results) < 4 else "Counted.")
    file = {"file_path": "/workspace/calc.js"}
    calls = (
        ("Read", file),
        ("Edit", file | {"old_string": _OLD, "new_string": _NEW}),
        ("Bash", {"command": command}),
    )
    if len(results) >= len(calls):
        return _claude_reply(request, _summary(results))
    if calls[len(results)][0] == "Bash":
        _wait_at_gate()
    return _claude_reply(request, calls[len(results)])


def _delegate(request: Json) -> str | tuple[str, Json]:
    """Start the subagent, and resume it if the last message says how."""
    if not _results(request):
        return "Agent", {"description": "count", "prompt": _COUNT, "run_in_background": False}
    if found := re.search(r"SendMessage \(to: (\w+)", json.dumps(request["messages"][-1])):
        return "SendMessage", {"to": found[1], "message": "Go on.", "summary": "go on"}
    return "Done."


def _claude_reply(request: Json, reply: str | tuple[str, Json]) -> Iterator[Json]:
    """Yield the events for a text, or for a tool with its arguments."""
    name = secrets.token_hex(8)
    block: Json = {"type": "text", "text": ""}
    if isinstance(reply, str):
        delta = {"type": "text_delta", "text": reply}
    else:
        block = {"type": "tool_use", "id": f"toolu_{name}", "name": reply[0], "input": {}}
        delta = {"type": "input_json_delta", "partial_json": json.dumps(reply[1])}
    usage = {"input_tokens": 10, "output_tokens": 10}
    message = {"id": f"msg_{name}", "type": "message", "role": "assistant", "content": []}
    reason = "tool_use" if block["type"] == "tool_use" else "end_turn"
    yield {
        "type": "message_start",
        "message": message | {"model": request["model"], "usage": usage},
    }
    yield {"type": "content_block_start", "index": 0, "content_block": block}
    yield {"type": "content_block_delta", "index": 0, "delta": delta}
    yield {"type": "content_block_stop", "index": 0}
    yield {"type": "message_delta", "delta": {"stop_reason": reason}, "usage": usage}
    yield {"type": "message_stop"}


def _codex(request: Json, items: list[Json]) -> Iterator[Json]:
    results = [each for each in items if each.get("type", "").endswith("_call_output")]
    response = {"id": f"resp_{len(items)}"}
    yield {"type": "response.created", "response": response}
    if request.get("generate", True):  # the first request only warms the connection up
        item: Json = {"call_id": f"call_{len(results)}"}
        if not results:
            item |= {"type": "custom_tool_call", "name": "apply_patch", "input": _PATCH}
        elif len(results) == 1:
            _wait_at_gate()
            arguments = json.dumps({"cmd": _TEST, "yield_time_ms": 30_000})
            item |= {"type": "function_call", "name": "exec_command", "arguments": arguments}
        elif running := re.search(r"running with session ID (\d+)", str(results[-1])):
            arguments = json.dumps({"session_id": int(running[1]), "yield_time_ms": 30_000})
            item |= {"type": "function_call", "name": "write_stdin", "arguments": arguments}
        else:
            content = [{"type": "output_text", "text": _summary(results)}]
            item = {"type": "message", "role": "assistant", "content": content}
        yield {"type": "response.output_item.done", "item": item}
    yield {"type": "response.completed", "response": response}


class _Handler(mirror.Handler):
    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        if path not in ("/v1/messages", "/v1/responses"):
            super().do_GET()
            return
        with open("requests", "a", encoding="utf-8") as log:
            print(json.dumps([self.command, path, dict(self.headers)]), file=log)
        if path == "/v1/responses":
            self._serve_websocket()
            return
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        events = (f"event: {it['type']}\ndata: {json.dumps(it)}\n\n" for it in claude(request))
        self._send(200, [("Content-Type", "text/event-stream")], "".join(events).encode())

    do_POST = do_PUT = do_GET  # noqa: N815

    def _serve_websocket(self) -> None:
        key = (self.headers["Sec-WebSocket-Key"] + _WEBSOCKET).encode()
        self.send_response(101)
        self.send_header("Connection", "Upgrade")
        self.send_header("Upgrade", "websocket")
        accepted = hashlib.sha1(key, usedforsecurity=False).digest()
        self.send_header("Sec-WebSocket-Accept", base64.b64encode(accepted).decode())
        self.end_headers()
        self.close_connection = True
        items: list[Json] = []
        for request in self._messages():
            items = (items if request.get("previous_response_id") else []) + request["input"]
            for event in _codex(request, items):
                data = json.dumps(event).encode()
                size = bytes([len(data)]) if len(data) < 126 else struct.pack(">BH", 126, len(data))
                self.wfile.write(b"\x81" + size + data)

    def _messages(self) -> Iterator[Json]:
        """Yield the text frames of a WebSocket, until another frame comes."""
        while self.rfile.read(1) == b"\x81":
            size = self.rfile.read(1)[0] & 127
            if size >= 126:
                size = int.from_bytes(self.rfile.read(2 if size == 126 else 8))
            mask = self.rfile.read(4)
            yield json.loads(bytes(it ^ mask[i % 4] for i, it in enumerate(self.rfile.read(size))))


if __name__ == "__main__":
    mirror.main(_Handler)
