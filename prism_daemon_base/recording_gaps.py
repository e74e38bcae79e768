"""The requests that a recording did not keep (docs/adr/0155).

The configuration of each version's image lists them, so they survive an export. Sandboxes and
imported files choose these texts.
"""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

#: The field of an image's configuration.
FIELD: Final = "prism.gaps"
#: Gaps of a recording, and the characters of each. A configuration can have 1 MiB.
GAPS_MAX, _TEXT_MAX, _KEY_MAX = 500, 200, 64
#: Gaps that users see. They are in the replicated state.
_SHOWN_MAX: Final = 20
_NOT_PRINTABLE: Final = re.compile(r"[^ -~]")


class Gap(NamedTuple):
    """Requests that a replay cannot answer.

    Attributes:
        text: The host and the reason. Without a path, which can have a token.
        key: The key of the answer that would fill the gap; empty: no answer can.
    """

    text: str
    key: str = ""

    def cleaned(self) -> "Gap":
        """Return it with a short text that cannot control a terminal."""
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
