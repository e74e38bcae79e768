"""A scripted model for the APIs of Codex, Claude Code, mini-swe-agent and Terminus-2.

It has no memory: it finds the next command from the results in the conversation. So an agent that
has lost a result repeats a command, and that changes the score.
"""

import asyncio
import contextlib
import json
import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final

Json = dict[str, Any]

#: When the node is killed: while the agent waits for the model, during a tool call, or after the
#: agent has started a server.
CASES: Final = ("waiting", "tool", "server")
COMMANDS: Final = 6
#: The node is killed after this many commands.
CRASH_TURN: Final = 4
#: The slow tool call. No other process of a test has these arguments.
SLEEP: Final = ("sleep", "600.0109")
_SERVER: Final = "(setsid sleep 3000 >/dev/null 2>&1 & echo $! > /tmp/server)"
#: Succeeds if each command has taken effect once, and a server, if any, still runs.
TEST: Final = (
    f'[ "$(cat /tmp/log)" = "$(seq {COMMANDS})" ] && '
    "{ [ ! -e /tmp/server ] || grep -qa 3000 /proc/$(cat /tmp/server)/cmdline; }"
)


class Model:
    """The server.

    Attributes:
        turns: For each agent and case, how many results each of its requests had.
        may_call_tool: Lets the case "tool" go on at `CRASH_TURN`.
        has_crashed: Lets all cases go on.
    """

    def __init__(self) -> None:
        self.turns: dict[tuple[str, str], list[int]] = defaultdict(list)
        self.may_call_tool = asyncio.Event()
        self.has_crashed = asyncio.Event()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            if not (size := re.search(r"(?i)content-length: ([1-9]\d*)", head)):
                # Codex tries a WebSocket first.
                writer.write(b"HTTP/1.1 426 No\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
                return
            text = (await reader.readexactly(int(size[1]))).decode()
            agent = head.split("/")[1]
            kind, body = _ANSWERS[agent](await self._next_command(agent, text))
            writer.write(
                f"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: {kind}\r\n"
                f"Content-Length: {len(body)}\r\n\r\n{body}".encode()
            )
            await writer.drain()

    async def _next_command(self, agent: str, text: str) -> tuple[int, str | None]:
        """Return the number of the request, and a command; None at the end."""
        case = re.search(r"case=(\w+)", text)
        if case is None or (agent == "claude" and not json.loads(text).get("tools")):
            return 0, None
        turn = max(map(int, re.findall(r"done-(\d+)", text)), default=0)
        turns = self.turns[agent, case[1]]
        turns.append(turn)
        number = len(turns)
        parts = [f"echo {turn + 1} >> /tmp/log"]
        if case[1] == "server" and turn == 1:
            parts.append(_SERVER)
        if turn == CRASH_TURN and not self.has_crashed.is_set():
            if case[1] == "tool":
                await self.may_call_tool.wait()
                parts.append(" ".join(SLEEP))
            else:
                await self.has_crashed.wait()
        return number, "; ".join(
            [*parts, f"echo done-$(({turn} + 1))"]
        ) if turn < COMMANDS else None


def _events(events: Iterator[Json]) -> tuple[str, str]:
    body = "".join(f"event: {it['type']}\ndata: {json.dumps(it)}\n\n" for it in events)
    return "text/event-stream", body


def _codex(number: int, command: str | None) -> Iterator[Json]:
    response = {"id": f"resp_{number}"}
    item: Json = {"type": "message", "role": "assistant"}
    item["content"] = [{"type": "output_text", "text": "Finished."}]
    if command:
        item = {"type": "function_call", "call_id": f"call_{number}", "name": "exec_command"}
        item["arguments"] = json.dumps({"cmd": command, "yield_time_ms": 30_000})
    yield {"type": "response.created", "response": response}
    yield {"type": "response.output_item.done", "item": item}
    yield {"type": "response.completed", "response": response}


def _claude(number: int, command: str | None) -> Iterator[Json]:
    block: Json = {"type": "text", "text": ""}
    delta = {"type": "text_delta", "text": "Finished."}
    if command:
        block = {"type": "tool_use", "id": f"toolu_{number}", "name": "Bash", "input": {}}
        delta = {"type": "input_json_delta", "partial_json": json.dumps({"command": command})}
    usage = {"input_tokens": 10, "output_tokens": 10}
    message = {"id": f"msg_{number}", "type": "message", "role": "assistant", "content": []}
    reason = "tool_use" if command else "end_turn"
    yield {"type": "message_start", "message": message | {"model": "scripted", "usage": usage}}
    yield {"type": "content_block_start", "index": 0, "content_block": block}
    yield {"type": "content_block_delta", "index": 0, "delta": delta}
    yield {"type": "content_block_stop", "index": 0}
    yield {"type": "message_delta", "delta": {"stop_reason": reason}, "usage": usage}
    yield {"type": "message_stop"}


def _chat(message: Json) -> tuple[str, str]:
    choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant"} | message}
    usage = {"prompt_tokens": 10, "completion_tokens": 10, "total_tokens": 20}
    reply = {"id": "1", "object": "chat.completion", "created": 1, "model": "scripted"}
    return "application/json", json.dumps(reply | {"choices": [choice], "usage": usage})


def _mini(number: int, command: str | None) -> tuple[str, str]:
    arguments = json.dumps({"command": command or "echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT"})
    function = {"name": "bash", "arguments": arguments}
    call = {"id": f"call_{number}", "type": "function", "function": function}
    return _chat({"content": "Next.", "tool_calls": [call]})


def _terminus(command: str | None) -> tuple[str, str]:
    commands = [{"keystrokes": f"{command}\n", "duration": 3}] if command else []
    reply = {"analysis": "Fine.", "plan": "Next.", "commands": commands}
    return _chat({"content": json.dumps(reply | {"task_complete": not command})})


#: By the first part of the request's path.
_ANSWERS: Final = {
    "codex": lambda it: _events(_codex(*it)),
    "claude": lambda it: _events(_claude(*it)),
    "mini": lambda it: _mini(*it),
    "terminus": lambda it: _terminus(it[1]),
}
