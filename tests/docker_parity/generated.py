"""Dockerfiles that are put together at random. The same seed gives the same ones."""

import random
from collections.abc import Iterator
from typing import Final

from tests.docker_parity.cases import Case

_SOURCES: Final = (
    "a.txt", "b.txt", "run.sh", "*.txt", "src", "src/", "src/*", "./src/lib/.", "conf", "link",
    "to-src", "empty", "none*", "s*/l*", "/a.txt", "../a.txt", "tools", "overlay", "a.txt run.sh",
    "conf a.txt", "src/up", "tars/dot.tar", "?.txt none*", "$FILE",
)  # fmt: skip
_TARGETS: Final = (
    ".", "./", "/", "/new", "/new/", "/new/deep/er", "/new/deep/er/", "here", "/here/.", "..",
    "/tmp", "/lib", "/lib/sub/", "/var/run/x", "/usr/lib/old", "/home/app", "${DIR:-/d}/",
)  # fmt: skip
_OPTIONS: Final = (
    "", "", "", "--chown=app ", "--chown=web ", "--chown=7:8 ", "--chown=app:staff ",
    "--chown=33 ", "--chmod=750 ", "--chmod=0644 --chown=nobody ",
)  # fmt: skip
_BEFORE: Final = (
    "WORKDIR /work", "WORKDIR sub/dir", "USER app", "USER web", "USER 7", "USER 7:8", "USER root",
    "ARG FILE=a.txt", "ENV DIR=/opt/x", "WORKDIR /lib/w", "WORKDIR /tmp",
)  # fmt: skip
_PIECES: Final = (
    "a", "b c", "$A", "${A}", "$B", "$NONE", "${NONE:-d}", "${A:+p}", "${E:-e}", "${E-e}", "'$A'",
    '"$A"', '"x y"', r"\$A", r"\ ", r"\\", r'"\""', r'"\n"', "$", "$$", "$1", "$12", "=", "#", "é",
    "${A#?}", "${B%%y*}", "${B/x/_}", "${NONE:-$B}", '${NONE:-"q r"}', "$-", "$?", "<<", "/",
)  # fmt: skip
_PATTERNS: Final = (
    "*.txt", "**/*.py", "src", "src/lib", "!src/lib/util.py", "!a.txt", "*", "!src", "*/*", ".*",
    "/conf/", "**/lib", "!**/*.log", "src/*", "?.txt", "[a-b].txt", "**", "./run.sh", "link*",
)  # fmt: skip


def generate(seed: int, count: int) -> Iterator[Case]:
    """Yield cases of each kind in turn."""
    kinds = (_copies, _variables, _copies, _stages, _ignored)
    for number in range(count):
        make = kinds[number % len(kinds)]
        name = f"generated-{seed}-{number}"
        yield make(name, random.Random(name))


def _copy(chance: random.Random, stage: str = "") -> str:
    name = f"COPY --from={stage}" if stage else chance.choice(("COPY", "COPY", "ADD"))
    return f"{name} {chance.choice(_OPTIONS)}{chance.choice(_SOURCES)} {chance.choice(_TARGETS)}"


def _copies(name: str, chance: random.Random) -> Case:
    lines = ["FROM base", "ARG FILE=b.txt", *chance.sample(_BEFORE, 2), _copy(chance)]
    return Case(name, "\n".join([*lines, chance.choice(_BEFORE), _copy(chance)]))


def _stages(name: str, chance: random.Random) -> Case:
    lines = ["FROM scratch AS files", f"COPY {chance.choice(('', '--chown=5:6 '))}. /", "FROM base"]
    lines += ["ARG FILE=b.txt", chance.choice(_BEFORE), _copy(chance, "files")]
    return Case(name, "\n".join([*lines, _copy(chance, "0")]))


def _variables(name: str, chance: random.Random) -> Case:
    def word() -> str:
        pieces = chance.choices(_PIECES, k=chance.randint(1, 3))
        return "".join(pieces).replace("b c", r"b\ c")

    lines = ["ARG A=global", "FROM base AS one", 'ENV B="x y" E=', "ARG A"]
    for number in range(5):
        variable = chance.choice("ABC")
        lines += chance.choices(
            (
                f"ENV {variable}={word()} D={word()}",
                f"ENV {variable} {word()} {word()}",
                f"ARG {variable}={word()}",
                f"ARG {variable}",
                f"LABEL l{number}={word()}",
                f"FROM {'two' if 'FROM one AS two' in lines else 'one AS two'}",
            )
        )
    lines.append('RUN printf "%s\\n" "$A" "$B" "${C-unset}" "$D" > /out')
    return Case(name, "\n".join(lines), chance.choice(({}, {}, {"A": "given"}, {"C": "$A b"})))


def _ignored(name: str, chance: random.Random) -> Case:
    source = chance.choice((".", ".", "src", "src/lib", "*.sh *.txt"))
    # Exceptions come last: see the case copy-ignored-again.
    patterns = ("tars", "links", *sorted(chance.sample(_PATTERNS, 3), key=lambda text: "!" in text))
    return Case(name, f"FROM base\nCOPY {source} /app/", ignore=patterns)
