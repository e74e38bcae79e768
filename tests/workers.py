"""A plugin that gives the files of a part to the workers of xdist, the longest first.

`make test-full` starts them in that order, each on the next free worker. `make test` divides them
before the start, so that each worker collects only its own: collecting all takes half a minute.
`--record-durations` updates `durations.toml`.
"""

import functools
import heapq
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import pytest
from xdist.scheduler import EachScheduling
from xdist.workermanage import WorkerController

from tests import parts

#: The guess for a file that is not in `durations.toml`, in seconds.
_NEW_FILE_S: Final = {"quick": 1.0, "full": 30.0}
#: The time for collecting a file, which its duration does not include.
_COLLECTION_S: Final = 0.15
_HEADER: Final = """\
# The seconds that the tests of each file take, with several workers on two cores.
# Only the order and the plan of CI depend on them. `make durations` writes this file.
"""


def divide(seconds: Mapping[str, float], count: int) -> list[set[str]]:
    """Divide files into shares of about equal time: the longest goes to the smallest share."""
    shares: list[set[str]] = [set() for _ in range(count)]
    loads = [(0.0, number) for number in range(count)]
    for file in sorted(seconds, key=lambda each: (-seconds[each], each)):
        load_s, number = heapq.heappop(loads)
        shares[number].add(file)
        heapq.heappush(loads, (load_s + seconds[file], number))
    return shares


def _seconds(part: str, files: Iterable[str]) -> dict[str, float]:
    known = parts.durations(part)
    return {file: known.get(file, _NEW_FILE_S[part]) + _COLLECTION_S for file in files}


def _name(config: pytest.Config, path: Path) -> str:
    return str(path.relative_to(config.rootpath))


@functools.cache
def _files_of_others(config: pytest.Config) -> set[str]:
    """Return the files that the other workers of `make test` run."""
    worker = getattr(config, "workerinput", None)
    if worker is None:
        return set()
    files = set()
    for argument in config.args:
        path = (config.invocation_params.dir / argument.partition("::")[0]).resolve()
        files |= {_name(config, each) for each in (*path.rglob("test_*.py"), path)}
    files = {each for each in files if each.endswith(".py") and parts.has_quick(each)}
    shares = divide(_seconds("quick", files), worker["workercount"])
    return files - shares[int(worker["workerid"].removeprefix("gw"))]


class _OwnFiles(EachScheduling):
    """Each worker runs all that it has collected."""

    def schedule(self) -> None:
        session = self.config.pluginmanager.get_plugin("session")
        session.testscollected = sum(map(len, self.node2collection.values()))
        super().schedule()


class _Recorder:
    def __init__(self, part: str) -> None:
        self._part = part
        self._seconds: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.fspath] += report.duration

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        text = _HEADER
        for part in _NEW_FILE_S:
            seconds = parts.durations(part) | (self._seconds if part == self._part else {})
            text += f"\n[{part}]\n"
            for file in sorted(seconds):
                if (session.config.rootpath / file).exists():
                    text += f'"{file}" = {seconds[file]:.1f}\n'
        parts.DURATIONS.write_text(text, encoding="utf-8")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=tuple(_NEW_FILE_S), help="one part of tests/parts.toml")
    parser.addoption("--record-durations", action="store_true", help="of the files of --part")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("record_durations") and not hasattr(config, "workerinput"):
        if not config.getoption("part"):
            raise pytest.UsageError("--record-durations needs --part")
        config.pluginmanager.register(_Recorder(config.getoption("part")))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> EachScheduling | None:
    return _OwnFiles(config, log) if config.getoption("part") == "quick" else None


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: WorkerController, error: object) -> None:
    # If a worker dies while it collects, xdist blames no test, and can end with the status 0 or 5.
    if error:
        node.config.pluginmanager.get_plugin("session").testsfailed += 1


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.getoption("part") != "quick" or not collection_path.match("test_*.py"):
        return None
    # Files without quick tests may import packages that `make test` does not install.
    file = _name(config, collection_path)
    return not parts.has_quick(file) or file in _files_of_others(config) or None


@pytest.hookimpl(trylast=True)  # after pytest has ordered the tests by their fixtures
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    files = {each: _name(config, each.path) for each in items}
    if config.getoption("part") == "quick":
        others = _files_of_others(config)
        items[:] = [it for it in items if parts.is_quick(it.nodeid) and files[it] not in others]
        # The shared cluster stops when it is idle, so its files run one after the other.
        sharing = {files[it] for it in items if "shared" in getattr(it, "fixturenames", ())}
        items.sort(key=lambda it: files[it] not in sharing)
    elif config.getoption("part") == "full":
        seconds = _seconds("full", files.values())
        items[:] = [it for it in items if not parts.is_quick(it.nodeid)]
        items.sort(key=lambda it: (-seconds[files[it]], files[it]))
