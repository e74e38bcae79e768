"""How the downloads of a sandbox are served, and the names of recordings."""

import enum
import re
import secrets
from typing import Final, NamedTuple

from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import add_owner, split_owner
from prism_contract.names import shorten, validate_name
from prism_contract.numerals import parse_integer

#: Prefix of the references of the images that store the versions of recordings.
RECORDINGS: Final = "localhost/prism/recordings/"
_VERSION: Final = re.compile(rf"{RECORDINGS}([-a-z0-9]{{1,63}}):([0-9]{{1,15}})-[0-9a-f]{{8}}")


class Mode(str, enum.Enum):
    """Where the responses to the HTTP requests of a sandbox come from."""

    DIRECT = "direct"
    CACHE = "cache"
    RECORD = "record"
    REPLAY = "replay"

    def __str__(self) -> str:
        # As in `enum.StrEnum`, which Python 3.10 lacks.
        return str(self.value)


class Downloads(NamedTuple):
    """The parsed option `downloads`.

    Attributes:
        recording: Name of the recording; empty for the modes without one.
        owner: The owner's namespace (see `add_owner`). It is set only in specs that are in the
            replicated state or on agents.
    """

    mode: Mode
    recording: str = ""
    owner: str = ""

    @property
    def scope(self) -> str:
        """The cache scope. Sandboxes share responses only if they have the same scope."""
        return add_owner(self.owner, f"recording:{self.recording}" if self.recording else "cache")


def parse_downloads(text: str, field: str = "downloads") -> Downloads:
    """Parse direct, cache, record:NAME or replay:NAME. An empty text means direct.

    Raises:
        InvalidArgumentError: The text is none of these.
    """
    mode, colon, name = text.partition(":")
    if text in ("", Mode.DIRECT, Mode.CACHE):
        return Downloads(Mode(text or Mode.DIRECT))
    if colon and mode in (Mode.RECORD, Mode.REPLAY):
        return Downloads(Mode(mode), validate_name(name, field))
    raise InvalidArgumentError(
        f"{field}: use direct, cache, record:NAME or replay:NAME, not {shorten(text)}", field=field
    )


def owned_downloads(text: str) -> Downloads:
    """Like `parse_downloads`, for a value that has an owner prefix (see `add_owner`)."""
    owner, plain = split_owner(text)
    return parse_downloads(plain)._replace(owner=owner)


def version_name(recording: str, number: int) -> str:
    """Return a new reference for a version of a recording. No reference is used twice."""
    return f"{RECORDINGS}{recording}:{number}-{secrets.token_hex(4)}"


def parse_version(reference: str) -> tuple[str, int]:
    """Return the recording and the number of a version; ("", 0) for another reference."""
    match = _VERSION.fullmatch(split_owner(reference)[1])
    return (match[1], parse_integer(match[2])) if match else ("", 0)
