"""Names of regions, patterns for them, and the part of a sandbox's id that names its region."""

import hashlib
import re
from typing import Final

from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten, validate_name

#: A value in place of a region name: the cluster chooses among all regions.
ANY: Final = "any"
#: A value in place of a region name: use the region that receives the call, regardless of the
#: project's placement policy.
HERE: Final = "here"

_PATTERN: Final = re.compile(r"[a-z0-9-]*\*?[a-z0-9-]*")
#: Characters of a whole list of patterns, with its commas. A longer list is refused.
_PATTERNS_LENGTH_MAX: Final = 128
_SANDBOX_ID: Final = re.compile(r"sb-[0-9a-f]{20}")
#: Number of digits at the end of a sandbox id that identify the region. The other 64 bits are
#: random.
_TAG_DIGITS: Final = 4


def validate_region_name(name: str, field: str) -> str:
    """Return a name for a region; raise InvalidArgumentError if it is invalid."""
    if validate_name(name, field) in (ANY, HERE):
        raise InvalidArgumentError(
            f"{field}: {name!r} is a reserved word, as in `--region {name}`: use another name",
            field=field,
        )
    return name


def validate_patterns(patterns: str, field: str) -> str:
    """Return patterns such as "eu-*,west"; raise InvalidArgumentError if they are invalid."""
    if len(patterns) > _PATTERNS_LENGTH_MAX or not all(
        each and _PATTERN.fullmatch(each) for each in patterns.split(",")
    ):
        raise InvalidArgumentError(
            f"{field}: {shorten(patterns)} is not a valid name of a region: use names, or patterns "
            "with one '*', separated by commas, such as 'eu-*,west'",
            field=field,
        )
    return patterns


def is_region_pattern(region: str) -> bool:
    """Return whether a value of `--region` lets the cluster choose among several regions."""
    return region == ANY or "*" in region or "," in region


def matches(name: str, patterns: str) -> bool:
    """Return whether a region matches one of the patterns. Without patterns, all regions match."""
    for pattern in patterns.split(","):
        start, star, end = pattern.partition("*")
        if pattern in ("", ANY, name) or (
            star and name.startswith(start) and name[len(start) :].endswith(end)
        ):
            return True
    return False


def tag_of_region(name: str) -> str:
    """Return the digits with which the ids of a region's sandboxes end."""
    return hashlib.sha256(name.encode()).hexdigest()[:_TAG_DIGITS]


def tag_of_sandbox(reference: str) -> str:
    """Return the region tag at the end of a sandbox id; "" if `reference` is not a complete id."""
    return reference[-_TAG_DIGITS:] if _SANDBOX_ID.fullmatch(reference) else ""


def add_tag(sandbox_id: str, region: str) -> str:
    """Return the sandbox id with its last digits replaced by the tag of a region."""
    return sandbox_id[:-_TAG_DIGITS] + tag_of_region(region)
