"""Process settings for all tests: PATH, signals, hypothesis and busy machines.

The PATH of a user may lack the directories of system tools such as ip and nft. A shell that starts
the tests in the background may ignore some signals, and processes that tests start would inherit
that.
"""

import atexit
import contextlib
import gc
import os
import signal
import tempfile
import traceback
from collections.abc import Generator, Iterator
from pathlib import Path

import hypothesis
import pytest
from _pytest.runner import runtestprotocol
from hypothesis.internal.conjecture import providers

from prism_agent.linux.missing_calls import add_missing_calls
from tests import needs, rootless
from tests.rigs import forks
from tests.rigs.registry import Registry, run_registry, write_settings
from tests.rigs.waiting import is_expired_wait

pytest_plugins = ["tests.workers", "tests.needs"]

#: These need programs that `make test-full` does not install. They run if they are named.
collect_ignore = ["providers", "kubernetes", "clouds", "downloads", "logins", "release", "site"]
#: `make compatibility` runs these.
collect_ignore += ["compatibility"]

os.environ["PATH"] = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"

# Control nodes and clients write there, and must not use the tokens of whoever runs the tests.
_SETTINGS = tempfile.TemporaryDirectory(prefix="prism-settings-")
atexit.register(_SETTINGS.cleanup)
os.environ["XDG_CONFIG_HOME"] = _SETTINGS.name

# Tests call the code of the agent without its `main`, which would do this.
add_missing_calls()

signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGQUIT, signal.SIG_DFL)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    # nohup ignores SIGHUP. A handler protects the tests too, but is not inherited by processes.
    signal.signal(signal.SIGHUP, lambda *_: None)

# On a busy machine any example may be slow, so hypothesis must not fail for that.
# Each run tries the same examples; `pytest --hypothesis-profile=default` looks for new ones.
hypothesis.settings.register_profile(
    "busy", derandomize=True, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("busy")
# Hypothesis would also try the constants of all modules that the process has imported. Then the
# examples of a test would depend on the other tests of its worker, and parsing takes ten seconds.
providers._get_local_constants = lambda: providers._local_constants  # noqa: SLF001


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--serve-tests", type=int, help="only for tests/rootless.py")


class _EarlyFailures:
    """Names each failure at once, because an interrupted run may never print its summary."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if report.failed and terminal:
            crash = getattr(report.longrepr, "reprcrash", None)
            cause = (crash.message if crash else report.longreprtext).partition("\n")[0]
            terminal.write(f"\nfailed: {report.nodeid}: {cause[:200]}\n", flush=True)

    pytest_collectreport = pytest_runtest_logreport


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(_EarlyFailures(config))
    if descriptor := config.getoption("serve_tests"):
        config.pluginmanager.register(rootless.Server(descriptor))


def pytest_collection_finish() -> None:
    # Otherwise each search for garbage looks at all modules and at thousands of tests.
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _collect_garbage() -> Iterator[None]:
    """Let a file or socket that was left open fail the tests that made it, and no later one."""
    yield
    gc.collect()
    gc.freeze()  # else each search would take longer than the one before


_SLACK = pytest.StashKey[int]()
_HAS_WRONG_RESULT = pytest.StashKey[bool]()
_REPEATED = "expired wait"


@pytest.fixture
def slack(request: pytest.FixtureRequest) -> int:
    """A factor for the times of a test that cannot do without a short limit that must not expire.

    It is 1. If a wait of the test expires, it runs again with 5, because a busy machine needs more
    time. Any other failure is final. Prefer to wait for a condition.
    """
    return request.node.stash.get(_SLACK, 1)


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    if call.excinfo is None:
        return (yield)
    if not is_expired_wait(call.excinfo.value):
        item.stash[_HAS_WRONG_RESULT] = True
    try:
        return (yield)
    except (SystemError, TypeError) as error:
        # These would end the whole run. In Debian 12's Python, `ast.parse` fails if a finalizer
        # calls it again meanwhile. And pytest cannot format a frame that has no line number.
        frames = traceback.walk_tb(call.excinfo.tb)
        lines = [f"{frame.f_code.co_filename}:{number}" for frame, number in frames]
        lines += [call.excinfo.exconly(), f"pytest could not format this failure: {error!r}"]
        text = "\n".join(lines)
        return pytest.TestReport(item.nodeid, item.location, {}, "failed", text, call.when)


def _run(item: pytest.Item, nextitem: pytest.Item | None) -> list[pytest.TestReport]:
    reports = runtestprotocol(item, log=False, nextitem=nextitem)
    if "slack" not in getattr(item, "fixturenames", ()):
        return reports
    failures = [each.longreprtext for each in reports if each.failed and each.when == "call"]
    if failures and _HAS_WRONG_RESULT not in item.stash:
        item.stash[_SLACK] = 5
        item.user_properties.append((_REPEATED, failures[0]))
        reports = runtestprotocol(item, log=False, nextitem=nextitem)
    return reports


def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool:
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    for each in rootless.replace_skip(item, nextitem, _run(item, nextitem)):
        item.ihook.pytest_runtest_logreport(report=each)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    # If a test often needs its second attempt, it may have found a race.
    for report in terminalreporter.stats.get("passed", ()):
        if failure := dict(report.user_properties).get(_REPEATED):
            terminalreporter.write_line(
                f"passed only with more slack: {report.nodeid}", yellow=True
            )
            for line in failure.splitlines():
                if line.startswith(("E ", "> ")):
                    terminalreporter.write_line(f"    {line[:200]}")


@pytest.fixture(scope="session", autouse=True)
def _free_user_ids(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Give up the user ids that killed agents have claimed.

    A claim counts while its data directory exists, and pytest keeps those of three runs. Each run
    would leave a quarter of the machine's ids, so that the fourth one has none.
    """
    yield
    if needs.root.missing:
        rootless.take_back(tmp_path_factory.getbasetemp())
        return
    for claim in Path("/run/prism/ids").glob("*"):
        with contextlib.suppress(FileNotFoundError):  # an agent of another process has ended
            if Path(claim.read_text()).is_relative_to(tmp_path_factory.getbasetemp()):
                claim.unlink()


@pytest.fixture(scope="session", autouse=True)
def _forks() -> Iterator[None]:
    with forks.enabled():
        yield


@pytest.fixture(scope="session")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Registry]:
    """Return a container registry on this machine, which all tests of a process share.

    Agents that start afterwards may use it.
    """
    with (
        run_registry(tmp_path_factory.mktemp("registry")) as running,
        # Agents of other users cannot enter the directories of pytest.
        tempfile.NamedTemporaryFile(prefix="prism-registries-", suffix=".toml") as file,
        pytest.MonkeyPatch.context() as patch,
    ):
        path = Path(file.name)
        path.chmod(0o644)
        write_settings(path, running.address)
        patch.setenv("PRISM_REGISTRIES", file.name)
        yield running
