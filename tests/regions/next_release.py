"""Runs `prismd` like a later release: each struct that it tells other regions has a new field."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Final
from unittest import mock

from msgspec import Struct
from msgspec.msgpack import Encoder
from msgspec.structs import astuple

from prism_control.main import main
from prism_control.regions import directory

#: Is written to the log, with the name of the struct.
NOTE: Final = "sent a new field of"


def _with_new_fields(value: object) -> object:
    if isinstance(value, Struct):
        print(NOTE, type(value).__name__, file=sys.stderr)
        return [*map(_with_new_fields, astuple(value)), {"of the next release": [1, b"2"]}]
    if isinstance(value, tuple | list):
        return list(map(_with_new_fields, value))
    if isinstance(value, dict):
        return {key: _with_new_fields(each) for key, each in value.items()}
    return value


if __name__ == "__main__":
    encode = Encoder(order="deterministic").encode
    later = SimpleNamespace(encode=lambda value: encode(_with_new_fields(value)))
    with mock.patch.object(directory, "_encoder", later):
        main()
