"""Output of commands in pieces that fit into the context of a model."""

import codecs
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

import anyio

from prism_client import AsyncExec, OutputLostError, Usage
from prism_client.aio.exec import collecting

#: Bytes of output in one response: about 5,000 tokens.
PAGE_BYTES: Final = 16 * 1024
#: If there is more output, the response has this much of its beginning. The rest comes from its
#: end, where most programs print their errors.
_BEGINNING_BYTES: Final = 4 * 1024
#: A command that used less CPU time gets no usage in its response, to save tokens.
_NOTABLE_CPU_S: Final = 1.0
#: Even stored output needs time to arrive. Without this wait, a poll would never return any.
_WAIT_S_MIN: Final = 0.5
#: The continuation bytes of a UTF-8 character whose first byte was cut off.
_CHARACTER_REST: Final = re.compile(rb"\A[\x80-\xbf]{1,3}")


@dataclass(slots=True)
class Page:
    """A part of the output of a command.

    Attributes:
        beginning: The output that begins at `start`.
        end: The end of the output, if bytes were left out after `beginning`.
        start: Position of the first byte in the whole output.
        omitted: Bytes that were left out.
        missed: Bytes after `start` that the node no longer stores.
        exit_code: Exit status; None if the command still runs, or has more output.
        reason: Why the command failed, such as OUT_OF_MEMORY; often empty.
        usage: The sandbox's resource usage during the command, once the command has ended.
    """

    beginning: bytes = b""
    end: bytes = b""
    start: int = 0
    omitted: int = 0
    missed: int = 0
    exit_code: int | None = None
    reason: str = ""
    usage: Usage | None = None

    @property
    def next_start(self) -> int:
        """Position of the output that follows."""
        return self.middle + self.omitted + len(self.end)

    @property
    def middle(self) -> int:
        """Position of the first byte that was left out."""
        return self.start + self.missed + len(self.beginning)


async def read_page(process: AsyncExec, start: int, seconds: float) -> Page:
    """Return the next output of a command: a full page, or less if it ends or takes too long.

    Args:
        process: The command, attached at `start`.
        start: Position of its next output.
        seconds: How long to wait for a full page.
    """
    page = Page(start=start)
    with anyio.move_on_after(max(seconds, _WAIT_S_MIN)):
        async for part in _read(process):
            if isinstance(part, OutputLostError):
                if page.beginning:
                    return page  # the next page begins with the gap
                page.missed += part.missed_bytes
                continue
            page.beginning += part
            if len(page.beginning) >= PAGE_BYTES:
                page.beginning = page.beginning[:PAGE_BYTES]
                break
        else:
            await _finish(process, page)
            return page
    page.beginning = _whole_characters(page.beginning)
    return page


async def _read(process: AsyncExec) -> AsyncIterator[bytes | OutputLostError]:
    """Yield the output of a command and its gaps, in order."""
    while process.exit_code is None:
        try:
            async for output in process:
                yield output.data
        except OutputLostError as gap:
            yield gap


async def read_summary(process: AsyncExec, seconds: float) -> Page:
    """Return the beginning and the end of the output, when the command ends or the time is up."""
    page = Page()

    def discard() -> None:
        nonlocal page
        page = Page()

    with anyio.move_on_after(seconds), collecting(process, discard):
        async for part in _read(process):
            if not isinstance(part, OutputLostError):
                _add(page, part)
            elif page.beginning:
                page.omitted += len(page.end) + part.missed_bytes
                page.end = b""
            else:
                page.missed += part.missed_bytes
        await _finish(process, page)
    if page.omitted:
        _widen_gap(page)
    else:
        page.beginning += page.end
        page.end = b""
    if page.exit_code is None:
        page.beginning = _whole_characters(page.beginning)
        page.end = _whole_characters(page.end)
    return page


def _widen_gap(page: Page) -> None:
    """Also leave out the characters that the edges of the omitted part have split."""
    size = len(page.beginning) + len(page.end)
    page.beginning = _whole_characters(page.beginning)
    page.end = _CHARACTER_REST.sub(b"", page.end)
    page.omitted += size - len(page.beginning) - len(page.end)


def _add(page: Page, data: bytes) -> None:
    free_bytes = _BEGINNING_BYTES - len(page.beginning)
    if free_bytes > 0 and not (page.end or page.omitted):
        page.beginning += data[:free_bytes]
        data = data[free_bytes:]
    page.end += data
    excess = len(page.end) - (PAGE_BYTES - _BEGINNING_BYTES)
    if excess > 0:
        page.end = page.end[excess:]
        page.omitted += excess


async def _finish(process: AsyncExec, page: Page) -> None:
    result = await process.wait(output_limit=0)
    page.exit_code = result.exit_code
    page.reason = result.reason
    page.usage = result.usage


def _whole_characters(data: bytes) -> bytes:
    """Return the data without an incomplete character at its end."""
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    decoder.decode(data)
    rest = decoder.getstate()[0]
    return data[: len(data) - len(rest)]


def describe(page: Page, command_id: str) -> str:
    """Return a page as text, with a last line that says how to continue."""
    parts = [page.beginning.decode(errors="replace")]
    if page.missed:
        parts.insert(0, f"[{page.missed:,} bytes of older output are no longer stored]\n")
    if page.omitted:
        parts.append(
            f"\n[{page.omitted:,} bytes are left out here; read them with read_output, "
            f"command_id={command_id!r} and start={page.middle}]\n"
        )
        parts.append(page.end.decode(errors="replace"))
    text = "".join(parts)
    if text and not text.endswith("\n"):
        text += "\n"
    if page.exit_code is None:
        return (
            f"{text}[The command still runs, or has more output. Go on with read_output, "
            f"command_id={command_id!r} and start={page.next_start}]"
        )
    reason = f" ({page.reason})" if page.reason else ""
    used = page.usage
    is_notable = used is not None and (used.oom_kills or used.cpu_s >= _NOTABLE_CPU_S)
    return f"{text}[exit status {page.exit_code}{reason}{f'; {used}' if is_notable else ''}]"
