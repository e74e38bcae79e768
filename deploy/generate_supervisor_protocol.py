"""Writes prism_agent/guest/supervisor/wire.py from the supervisor's protocol.h.

Usage: generate_supervisor_protocol.py [DIRECTORY]. The directory has `src/protocol.h`, and gets
`wire.py`. The header may contain only constants, enums, and structs of integers without padding.
"""

import ast
import math
import re
import struct
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

SUPERVISOR: Final = Path(__file__).parents[1] / "prism_agent/guest/supervisor"

_FORMATS: Final = {
    "int16_t": "h",
    "uint16_t": "H",
    "int32_t": "i",
    "uint32_t": "I",
    "int64_t": "q",
    "uint64_t": "Q",
}
#: The enum whose members become constants, because they are combined.
_FLAGS: Final = "exec_flag"
_COMMENT: Final = re.compile(r"/\*.*?\*/", re.DOTALL)
_SINCE: Final = re.compile(r"Since[\s*]+version[\s*]+(\d+)\.(?:(?!\*/).)*\*/\s*(\w+) =", re.DOTALL)
_DEFINE: Final = re.compile(r"^#define (\w+) (.+)$", re.MULTILINE)
_BLOCK: Final = re.compile(r"^(enum|struct) (\w+) \{(.*?)\};", re.MULTILINE | re.DOTALL)
_GUARDS: Final = re.compile(r"^#(ifndef \w+|define \w+|include <stdint.h>|endif)$", re.MULTILINE)


@dataclass(frozen=True)
class Field:
    """A field of a struct."""

    name: str
    c_type: str
    offset: int


@dataclass
class Header:
    """What protocol.h defines, by the names that C uses."""

    constants: dict[str, int | str] = field(default_factory=dict)
    enums: dict[str, dict[str, int]] = field(default_factory=dict)
    structs: dict[str, list[Field]] = field(default_factory=dict)
    #: The members of enums whose comments say "Since version N."
    since: dict[str, int] = field(default_factory=dict)


def parse(text: str) -> Header:
    """Read the text of protocol.h.

    Raises:
        ValueError: It contains something that this function does not understand.
    """
    header = Header(since={name: int(version) for version, name in _SINCE.findall(text)})
    code = _COMMENT.sub("", text)
    if rest := _GUARDS.sub("", _BLOCK.sub("", _DEFINE.sub("", code))).strip():
        raise ValueError(f"protocol.h: neither a constant, an enum nor a struct: {rest}")
    for name, value in _DEFINE.findall(code):
        header.constants[name] = _evaluate(value)
    for kind, name, body in _BLOCK.findall(code):
        if kind == "struct":
            header.structs[name] = _fields(name, body)
        else:
            members = (each.split("=") for each in body.split(",") if each.strip())
            header.enums[name] = {member.strip(): int(value) for member, value in members}
    return header


def _evaluate(text: str) -> int | str:
    """Return the value of a string, a number, a product of numbers, or a shifted number."""
    if text.startswith('"'):
        return str(ast.literal_eval(text))
    product, _, shift = text.strip("() ").partition("<<")
    factors = (int(each.strip().rstrip("ul"), 0) for each in product.split("*"))
    return math.prod(factors) << int(shift or 0)


def _fields(name: str, body: str) -> list[Field]:
    fields = []
    offset = 0
    largest = 1
    for c_type, field_name in (each.split() for each in body.split(";") if each.strip()):
        size = struct.calcsize(f"={_FORMATS[c_type]}")
        if offset % size:
            raise ValueError(f"protocol.h: struct {name} has padding before {field_name}")
        fields.append(Field(field_name, c_type, offset))
        offset += size
        largest = max(largest, size)
    if offset % largest:
        raise ValueError(f"protocol.h: struct {name} has padding at its end")
    return fields


def render(header: Header) -> str:
    """Return the text of wire.py."""
    constants = [
        f"{name.removeprefix('PRISM_')}: Final = {value!r}".replace("'", '"')
        for name, value in (header.constants | header.enums[_FLAGS]).items()
    ]
    parts = [
        '"""Numbers and layouts of the supervisor\'s protocol. `src/protocol.h` describes them.\n\n'
        'Generated from that file by `make proto`. Do not edit.\n"""\n\n'
        "from enum import IntEnum\nfrom struct import Struct\n"
        "from typing import Final, NamedTuple\n\n" + "\n".join(constants)
    ]
    for name, members in header.enums.items():
        if name != _FLAGS:
            prefix = next(iter(members)).partition("_")[0]
            lines = [f"{each.removeprefix(prefix + '_')} = {n}" for each, n in members.items()]
            parts.append(_class(f"{prefix.title()}(IntEnum)", f"enum {name}", lines))
    for name, fields in header.structs.items():
        title = name.title().replace("_", "")
        lines = [f"{each.name}: int" for each in fields]
        parts.append(_class(f"{title}Fields(NamedTuple)", f"struct {name}", lines))
    layouts = [
        f'{name.upper()}: Final = Struct("={"".join(_FORMATS[each.c_type] for each in fields)}")'
        for name, fields in header.structs.items()
    ]
    since = ["#: The version that added a request or a flag, if that is not the first one."]
    for table, enum in (("REQUEST_SINCE", "request_kind"), ("EXEC_FLAG_SINCE", _FLAGS)):
        members = header.enums[enum]
        added = {members[each]: n for each, n in header.since.items() if each in members}
        since.append(f"{table}: Final[dict[int, int]] = {added}")
    return "\n\n\n".join([*parts, "\n".join([*layouts, *since])]) + "\n"


def _class(declaration: str, source: str, lines: list[str]) -> str:
    return f'class {declaration}:\n    """`{source}`."""\n\n    ' + "\n    ".join(lines)


def generate(directory: Path) -> None:
    """Write `wire.py` in a directory from its `src/protocol.h`."""
    header = parse((directory / "src" / "protocol.h").read_text())
    (directory / "wire.py").write_text(render(header))


if __name__ == "__main__":
    generate(Path(sys.argv[1]) if sys.argv[1:] else SUPERVISOR)
