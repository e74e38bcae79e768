"""Lists of the programs that ran in a sandbox, as steps, snapshots and errors have them."""

from collections.abc import Iterable
from typing import Final

#: The last item of a list that may lack programs.
MORE: Final = "…"
#: A longer command line is cut, so that it leaves room for the others.
_PROGRAM_BYTES_MAX: Final = 200
#: Lists are a part of the replicated state, and of the headers with an error.
_LIST_BYTES_MAX: Final = 800
#: Entries of a list. `MORE` stands for all further programs.
_PROGRAMS_MAX: Final = 16


def limit_programs(programs: Iterable[str]) -> tuple[str, ...]:
    """Return an untrusted list as a few short lines of printable text."""
    kept = list[str]()
    size = 0
    for program in programs:
        text = "".join(it if it.isprintable() else " " for it in program[: _PROGRAM_BYTES_MAX + 1])
        if len(data := text.encode()) > _PROGRAM_BYTES_MAX:
            text = data[: _PROGRAM_BYTES_MAX - len(MORE.encode())].decode(errors="ignore") + MORE
        if (size := size + len(text.encode())) > _LIST_BYTES_MAX or len(kept) == _PROGRAMS_MAX:
            return (*kept, MORE)
        kept.append(text)
    return tuple(kept)
