"""The local terminal, which is raw while a command in a sandbox uses it, and the local desktop."""

import os
import re
import struct
import sys
from contextlib import suppress
from typing import Final

if sys.platform != "win32":
    import fcntl
    import termios
    import tty

#: Matches Ctrl plus a letter in three encodings: a single byte, kitty's keyboard protocol (also
#: with Caps Lock and Num Lock), and xterm's modifyOtherKeys. Programs such as Claude Code and Codex
#: turn on the last two.
_CONTROL: Final = rb"(?:%b|\x1b\[%d(?::\d*)*;(?:5|69|133|197)(?::1)?u|\x1b\[27;5;%d~)"
#: Ctrl-P Ctrl-Q, the same keys as in Docker. Kitty's protocol can also report released keys.
_DETACH: Final = re.compile(
    _CONTROL % (b"\x10", ord("p"), ord("p"))
    + rb"(?:\x1b\[[\d:]+;\d+:3u){0,4}(?:(?P<second>%b)|\Z)"
    % (_CONTROL % (b"\x11", ord("q"), ord("q")))
)
#: Output that sets or resets modes, or that turns on one of the two keyboard protocols.
_MODES: Final = re.compile(rb"\x1b\[(?:\?([\d;]{1,40})([hl])|>\d{1,3}(u)|>4;[12](m))")
#: The longest match of `_MODES`. This much output is kept, since a match can span two pieces.
_MODES_BYTES_MAX: Final = 44
#: The mode in which a full-screen program hides the shell's screen.
_ALTERNATE_SCREEN: Final = b"1049"
#: The mode that makes the cursor visible. It must be on in a shell.
_CURSOR: Final = b"25"
#: Modes that must be off in a shell: mouse, focus and colour reporting, and bracketed paste.
_REPORTS: Final = (b"1000", b"1002", b"1003", b"1004", b"1006", b"2004", b"2031")
#: Rows and columns of a terminal that does not know its size.
_SIZE_DEFAULT: Final = (24, 80)
#: Rows and columns are clamped to this value: they have 16 bits in `struct winsize`.
_CELLS_MAX: Final = 65_535
#: The file descriptor through which the terminal is measured and configured.
_STDIN: Final = 0


#: Programs that read a script from standard input if they have no arguments.
_INTERPRETERS: Final = frozenset({"bash", "cat", "node", "perl", "python", "python3", "ruby", "sh"})


def misses_input(argv: list[str]) -> bool:
    """Return whether a command would read standard input, while piped data is not sent to it."""
    if argv[-1:] != ["-"] and (len(argv) != 1 or os.path.basename(argv[0]) not in _INTERPRETERS):
        return False
    if sys.platform != "win32":
        with suppress(OSError):  # it is closed, or a device such as /dev/null
            (waiting,) = struct.unpack("i", fcntl.ioctl(0, termios.FIONREAD, bytes(4)))
            return waiting > 0 and not os.isatty(0)
    return False


class LocalTerminal:
    """The terminal on standard input. On Windows, it only has a size."""

    def __init__(self) -> None:
        #: The settings before raw mode; None if the terminal is not raw.
        self._saved_settings: list[int | list[bytes | int]] | None = None

    @property
    def is_raw(self) -> bool:
        """Whether the terminal is in raw mode."""
        return self._saved_settings is not None

    def size(self) -> tuple[int, int]:
        """Return rows and columns, each from 1 to 65535."""
        try:
            terminal_size = os.get_terminal_size(_STDIN)
        except OSError:
            return _SIZE_DEFAULT
        rows = terminal_size.lines or _SIZE_DEFAULT[0]
        columns = terminal_size.columns or _SIZE_DEFAULT[1]
        return min(rows, _CELLS_MAX), min(columns, _CELLS_MAX)

    def enter_raw(self) -> None:
        """Pass all keys on as bytes, also Ctrl-C, and write output unchanged.

        Input that was typed before is kept for the command.
        """
        if sys.platform != "win32":
            with suppress(termios.error):  # the terminal is gone, and SIGHUP arrives
                if self._saved_settings is None:
                    self._saved_settings = termios.tcgetattr(_STDIN)
                tty.setraw(_STDIN, termios.TCSADRAIN)

    def restore(self) -> None:
        """Restore the settings from before raw mode, if the terminal is raw."""
        if sys.platform != "win32" and self._saved_settings is not None:
            with suppress(termios.error):
                termios.tcsetattr(_STDIN, termios.TCSADRAIN, self._saved_settings)
            self._saved_settings = None


class DetachKeys:
    """Finds Ctrl-P Ctrl-Q in the input, even if the two keys come in separate reads."""

    def __init__(self) -> None:
        #: The Ctrl-P with which the last read ended, which is not forwarded yet.
        self._held = b""

    def feed(self, data: bytes) -> tuple[bytes, bool]:
        """Return the input for the command, and whether the detach keys were pressed.

        A Ctrl-P at the end is returned with the next input.
        """
        if not data:
            return data, False
        data = self._held + data
        self._held = b""
        match = _DETACH.search(data)
        if match is None:
            return data, False
        self._held = match[0]
        return data[: match.start()], match["second"] is not None


class ScreenModes:
    """Tracks the terminal modes that a command sets, so that they can be reset for the shell."""

    def __init__(self) -> None:
        #: For each mode, the escape sequence that resets it.
        self._undo: dict[bytes, bytes] = {}
        #: The end of the last output, which can be the beginning of a sequence.
        self._end = b""

    def feed(self, data: bytes) -> None:
        """Record the modes that this output of the command changes."""
        data = self._end + data
        self._end = data[-_MODES_BYTES_MAX:]
        for numbers, action, kitty, xterm in _MODES.findall(data):
            if kitty or xterm:
                self._undo[kitty or xterm] = b"\x1b[<99u" if kitty else b"\x1b[>4m"
            for number in {*numbers.split(b";")} & {_ALTERNATE_SCREEN, _CURSOR, *_REPORTS}:
                usual = b"h" if number == _CURSOR else b"l"
                self._undo[number] = b"" if action == usual else b"\x1b[?" + number + usual

    def undo(self) -> bytes:
        """Return the escape sequences that reset the modes."""
        undo = self._undo
        self._undo = {}
        leave = undo.pop(_ALTERNATE_SCREEN, b"")
        # Each of the two screens has its own keyboard protocol.
        return b"".join(undo.values()) + (leave and leave + undo.get(b"u", b""))


def has_desktop() -> bool:
    """Return whether a browser can open a window here."""
    is_unix = sys.platform not in ("darwin", "win32")
    return not is_unix or any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))
