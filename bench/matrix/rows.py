"""The results of the matrix, as lines for a terminal and as tables for docs/benchmarks.md."""

import itertools
import re
import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from bench.matrix.jobs import Job
from bench.matrix.sides import CLIENTS

PEERS: Final = ("docker", "docker-cli", "bare", "bare-cli")
#: The targets: Prism's time divided by that of Docker, or else by that of the bare mechanism.
DOCKER_RATIO_MAX: Final = 0.5
BARE_RATIO_MAX: Final = 2.5
_PROGRAMS: Final = ("cli", "ssh")
_LINE: Final = "{:<11}{:<18}{:<11}{:>6}{:>10}{:>10}{:>8}{:>10}{:>8}{:>8}"
HEADING: Final = _LINE.format(
    "JOB",
    "INPUT",
    "INTERFACE",
    "TURNS",
    "PRISM ms",
    "DOCKER ms",
    "RATIO",
    "BARE ms",
    "RATIO",
    "MISS",
)
#: The columns of the page.
_TITLES: Final = {
    "sdk": "SDK",
    "async-sdk": "async SDK",
    "rest": "REST",
    "mcp": "MCP",
    "e2b": "E2B",
    "docker-api": "Docker's API",
    "cli": "`prismctl`",
    "ssh": "`ssh`",
}
_ON_PAGE: Final = re.compile(r"(?<=<!-- bench.matrix -->\n).*?(?=<!-- end -->)", re.S)


class Case(NamedTuple):
    job: type[Job]
    size: int
    #: How often one turn does the job.
    times: int
    weight: int

    @property
    def label(self) -> str:
        if self.times > 1:
            return f"{self.times}, {CLIENTS} at once"
        return f"{self.size:,} {self.job.unit}" if self.job.unit else "one"


class Row(NamedTuple):
    """The medians of one interface and its peers."""

    case: Case
    interface: str
    turns: int
    prism_s: float
    docker_s: float | None
    bare_s: float

    @property
    def miss(self) -> float:
        """The time divided by its target."""
        if self.docker_s is None:
            return self.prism_s / self.bare_s / BARE_RATIO_MAX
        return self.prism_s / self.docker_s / DOCKER_RATIO_MAX

    def __str__(self) -> str:
        cells = [f"{1e3 * self.prism_s:.1f}"]
        for peer_s in (self.docker_s, self.bare_s):
            cells += [f"{1e3 * peer_s:.1f}", f"{self.prism_s / peer_s:.2f}"] if peer_s else ["", ""]
        names = (self.case.job.name, self.case.label, self.interface)
        return _LINE.format(*names, self.turns, *cells, f"{self.miss:.2f}")


def make_rows(case: Case, times_s: Mapping[str, Sequence[float]]) -> Iterator[Row]:
    """Yield a row for each interface. The peer of a program is a program, if one has the job."""
    medians_s = {name: statistics.median(each) for name, each in times_s.items()}
    for name, median_s in medians_s.items():
        if name not in PEERS:
            suffixes = ("-cli", "") if name in _PROGRAMS else ("", "-cli")
            docker_s, bare_s = (
                medians_s.get(peer + suffixes[0]) or medians_s.get(peer + suffixes[1])
                for peer in ("docker", "bare")
            )
            yield Row(case, name, len(times_s[name]), median_s, docker_s, bare_s)


def fill(page: str, rows: Sequence[Row], origin: str) -> str:
    """Return the page with a table for libraries, one for programs, and the origin of both."""
    libraries = [name for name in _TITLES if name not in _PROGRAMS]
    parts = (_table(rows, libraries, "Docker"), _table(rows, _PROGRAMS, "`docker`"), origin)
    filled, count = _ON_PAGE.subn(lambda _: "\n" + "\n\n".join(parts) + "\n\n", page)
    assert count == 1, "the page needs the line <!-- bench.matrix -->"
    return filled


def _table(rows: Sequence[Row], interfaces: Sequence[str], docker: str) -> str:
    titles = ["job", "input", *(_TITLES[name] for name in interfaces), docker, "bare"]
    lines = [titles, ["---", "---", *["--:"] * (len(titles) - 2)]]
    chosen = (row for row in rows if row.interface in interfaces)
    for case, group in itertools.groupby(chosen, lambda row: row.case):
        cells = dict.fromkeys(interfaces, "")
        for row in group:
            shown = _milliseconds(row.prism_s)
            cells[row.interface] = f"**{shown}**" if row.miss > 1 else shown
        peers = map(_milliseconds, (row.docker_s, row.bare_s))
        lines.append([case.job.name, case.label, *cells.values(), *peers])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _milliseconds(time_s: float | None) -> str:
    return "" if time_s is None else f"{1e3 * time_s:,.{int(time_s < 0.01)}f}"
