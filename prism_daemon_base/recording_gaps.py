"""The gaps of a recording: requests that it did not store.

The image configuration of each version lists the gaps, so they survive an export. Their texts come
from sandboxes and imported files, and are untrusted.
"""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

#: The field of the image configuration that lists the gaps.
FIELD: Final = "prism.gaps"
#: Gaps that a recording keeps. They must fit into an image configuration, which can have 1 MiB.
GAPS_MAX: Final = 500
#: Characters that are kept of a gap's text, which users see.
_TEXT_MAX: Final = 200
#: Characters that are kept of a gap's key.
_KEY_MAX: Final = 64
#: Number of gaps that are shown to users. These gaps are stored in the replicated state.
_SHOWN_MAX: Final = 20
_NOT_PRINTABLE: Final = re.compile(r"[^ -~]")


class Gap(NamedTuple):
    """Requests for which a replay has no response.

    Attributes:
        text: The host and the reason. The path is omitted, because it can contain a token.
        key: The cache key of the response that would fill the gap; empty if no response can.
    """

    text: str
    key: str = ""

    def cleaned(self) -> "Gap":
        """Return a copy whose text is truncated, and has no terminal control characters."""
        return Gap(_NOT_PRINTABLE.sub("?", self.text[:_TEXT_MAX]), self.key[:_KEY_MAX])


class _Config(msgspec.Struct):
    gaps: list[Gap] = msgspec.field(default_factory=list, name=FIELD)


def read_gaps(config: bytes | str) -> list[Gap]:
    """Return the gaps in the configuration of an image; none if it has no valid list."""
    try:
        gaps = msgspec.json.decode(config, type=_Config).gaps
    except (ValueError, RecursionError):
        return []
    return [each.cleaned() for each in gaps[:GAPS_MAX]]


def describe_gaps(gaps: Iterable[Gap]) -> list[str]:
    """Return the lines that users see."""
    texts = sorted({each.text for each in gaps})
    more = len(texts) - _SHOWN_MAX
    return [*texts[:_SHOWN_MAX], f"and {more} more"] if more > 0 else texts
