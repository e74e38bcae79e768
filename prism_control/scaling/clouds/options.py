"""Checks the options of a node group. Clients of the API choose them."""

import re
from collections.abc import Mapping, Sequence
from typing import Final

#: A name has no slashes and no leading dot, which prevents path traversal.
_NAME: Final = re.compile(r"[A-Za-z0-9_(][A-Za-z0-9_().:-]*")


def check_options(options: Mapping[str, str], known: Sequence[str], needed: Sequence[str]) -> None:
    """End the program if an option is unknown or missing."""
    if unknown := sorted(options.keys() - set(known)):
        raise SystemExit(f"there is no option `{unknown[0]}`: use {', '.join(known)}")
    if missing := [key for key in needed if not options.get(key)]:
        raise SystemExit(f"the option `{missing[0]}` is missing")
    for key in ("spot", "trusted_launch"):
        if options.get(key, "true") not in ("true", "false"):
            raise SystemExit(f"the option `{key}` must be true or false")


def name_option(options: Mapping[str, str], key: str) -> str:
    """Return an option that becomes part of a path. End the program if it is not a name."""
    if not _NAME.fullmatch(options[key]):
        raise SystemExit(f"the option `{key}` must be a name, not {options[key]!r}")
    return options[key]
