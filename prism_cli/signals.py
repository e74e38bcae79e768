"""Signal numbers in sandboxes and on this machine.

Sandboxes have the signals of Linux. A Mac has other numbers, and Windows lacks most signals.
"""

import re
import signal
import sys
from typing import Final

from prism_contract.numerals import parse_integer

_NAMES: Final = (  # noqa: SIM905
    "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP "
    "TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS"
).split()
#: SIGRTMIN as programs see it: glibc keeps 32 and 33 for its threads.
_REALTIME_FIRST: Final = 34
#: SIGRTMAX, the highest signal number of Linux.
_REALTIME_LAST: Final = 64
#: The numbers of Linux, from <asm/signal.h>.
SIGKILL: Final = 9
SIGPIPE: Final = 13

#: The signals of this machine that ask a program to end, besides Ctrl-C. They have the same numbers
#: on Linux.
ENDING_SIGNALS: tuple[signal.Signals, ...]
if sys.platform == "win32":
    ENDING_SIGNALS = (signal.SIGTERM,)
    #: Ctrl-Break.
    QUIT_SIGNAL = signal.SIGBREAK
else:
    ENDING_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
    #: Ctrl-\.
    QUIT_SIGNAL = signal.SIGQUIT


def signal_name(number: int) -> str:
    """Return the name of a signal of Linux, such as SIGTERM or `signal 40`."""
    return f"SIG{_NAMES[number - 1]}" if 0 < number <= len(_NAMES) else f"signal {number}"


def find_signal(text: str) -> int | None:
    """Return the number of a signal such as 15, TERM, SIGTERM or SIGRTMIN+3; None if unknown."""
    name = text.upper().removeprefix("SIG")
    if name in _NAMES:
        return _NAMES.index(name) + 1
    if match := re.fullmatch(r"RTMAX(?:-([0-9]{1,2}))?", name):
        number = _REALTIME_LAST - parse_integer(match[1] or "0")
        return number if number >= _REALTIME_FIRST else None
    match = re.fullmatch(r"(RTMIN\+)?([0-9]{1,2})", "RTMIN+0" if name == "RTMIN" else name)
    number = parse_integer(match[2]) + (_REALTIME_FIRST if match[1] else 0) if match else 0
    return number if 0 < number <= _REALTIME_LAST else None
