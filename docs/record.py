"""Runs some commands on the local cluster, and writes the README's recording: `make recording`.

The output and the waits for it are real. Only the typing is made up.
"""

import subprocess
import time
from html import escape
from pathlib import Path
from typing import Final, NamedTuple

TARGET: Final = Path(__file__).parent / "images" / "recording.svg"
COMMANDS: Final = (
    "prismctl run python3 -c 'print(6 * 7)'",
    "prismctl run curl -sS example.com    # no network, unless you allow it",
    "prismctl create work --label try=1",
    "prismctl exec work sh -c 'echo prepared > /tmp/state'",
    "prismctl sandbox fork work --count 3 --name try",
    "prismctl ls",
    "prismctl rm -f -l try=1",
)
#: The time to type one character.
_KEY_S: Final = 0.025
#: The pause before a command.
_THINK_S: Final = 0.9
#: The pause before the recording begins again.
_END_S: Final = 5.0
#: Pixels of a character.
_WIDTH: Final = 8.4
#: Pixels of a line.
_HEIGHT: Final = 19
#: Pixels around the text.
_MARGIN: Final = 16


class Line(NamedTuple):
    """A line of the terminal, which appears from one time until another one."""

    text: str
    from_s: float
    until_s: float


def record() -> list[Line]:
    """Run the commands, and return what the terminal shows."""
    lines = []
    now_s = 0.0
    for command in COMMANDS:
        lines.append(
            Line(f"$ {command}", now_s + _THINK_S, now_s + _THINK_S + _KEY_S * len(command))
        )
        began_s = time.monotonic() - lines[-1].until_s
        with subprocess.Popen(  # noqa: S602
            command, shell=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            for text in process.stdout or ():
                now_s = time.monotonic() - began_s
                lines.append(Line(text.rstrip(), now_s, now_s))
        if process.returncode and "curl" not in command:
            raise SystemExit(f"{command} has failed: {lines[-1].text}. Did you run `make up`?")
        now_s = time.monotonic() - began_s
    return lines


def draw(lines: list[Line]) -> str:
    """Return an animated SVG. Where animations are off, it shows all lines."""
    all_s = lines[-1].until_s + _END_S
    styles = []
    texts = []
    for number, (text, from_s, until_s) in enumerate(lines):
        begin = 100 * from_s / all_s
        end = 100 * until_s / all_s + 0.01
        styles.append(
            f"#l{number}{{animation:l{number} {all_s:.2f}s linear infinite}}@keyframes l{number}"
            f"{{0%,{begin:.2f}%{{clip-path:inset(0 100% 0 0)}}{end:.2f}%,to{{clip-path:inset(0)}}}}"
        )
        texts.append(_text(number, text, f'id="l{number}" '))
    return _svg(max(len(each.text) for each in lines), len(lines), styles, texts)


def draw_screens(screens: list[str]) -> str:
    """Return an animated SVG that shows screens in turn. Without animations, it shows the last.

    The time of a screen depends on how much is new on it, and not on the speed of the machine.
    """
    rows = [screen.splitlines() for screen in screens]
    # Of screens that differ only in a spinner or a clock, the last one stays.
    shapes = [[text[2:].partition("…")[0] for text in lines] for lines in rows]
    rows = [it for number, it in enumerate(rows) if [shapes[number]] != shapes[number + 1 :][:1]]
    times_s = [0.0]
    for now, following in zip(rows, [*rows[1:], []], strict=True):
        is_typed = "".join(now).rstrip() != "$" and len(set(now) - set(following)) <= 1
        times_s.append(times_s[-1] + (_THINK_S if is_typed else 2 * _THINK_S))
    all_s = times_s[-1] = times_s[-1] + _END_S
    styles = []
    groups = []
    for number, lines in enumerate(rows):
        begin, end = (100 * each / all_s for each in times_s[number : number + 2])
        styles.append(
            f"#s{number}{{animation:s{number} {all_s:.2f}s step-end infinite}}@keyframes s{number}"
            f"{{0%{{opacity:0}}{begin:.2f}%{{opacity:1}}{end:.2f}%,to{{opacity:0}}}}"
        )
        texts = "".join(_text(row, text) for row, text in enumerate(lines) if text)
        groups.append(f'<g id="s{number}" opacity="{int(number == len(rows) - 1)}">{texts}</g>')
    columns = max(len(text) for lines in rows for text in lines)
    return _svg(columns, max(map(len, rows)), styles, groups)


def _text(row: int, text: str, attributes: str = "") -> str:
    colour = "#e6edf3" if text.startswith("$ ") else "#8fd19e"
    place = f'x="{_MARGIN}" y="{_MARGIN + _HEIGHT * row + 14}"'
    return f'<text {attributes}{place} fill="{colour}">{escape(text)}</text>'


def _svg(columns: int, rows: int, styles: list[str], elements: list[str]) -> str:
    width = round(2 * _MARGIN + _WIDTH * columns)
    height = 2 * _MARGIN + _HEIGHT * rows
    return "\n".join(
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
            f'viewBox="0 0 {width} {height}" font-family="monospace" font-size="14">',
            "<style>text{white-space:pre}@media(prefers-reduced-motion:no-preference){",
            *styles,
            "}</style>",
            f'<rect width="{width}" height="{height}" rx="8" fill="#14181f"/>',
            *elements,
            "</svg>\n",
        )
    )


if __name__ == "__main__":
    TARGET.write_text(draw(record()), encoding="utf-8")
