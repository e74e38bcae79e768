"""A limit may cause a wait or an error, but never silently another result (CONTRIBUTING.md)."""

# ruff: noqa: SLF001

import json
import runpy
from collections import Counter
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.history.v1 import history_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.snapshots import scan
from prism_agent.data.views.git_ignore import parse_rules
from prism_agent.guest.files import certificates
from prism_agent.network.parsers.marks import parse_claim
from prism_agent.runtime.node_files.user_database import find_user
from prism_agent.sandboxes.history.appender import PendingStep, StepAppender
from prism_agent.sandboxes.history.histories import Histories
from prism_cli.docker.provisioning import sandbox_request
from prism_client.integrations import scores
from prism_contract.errors import InvalidArgumentError, QueueFullError, StepPendingError
from prism_control.api.histories import HistoryServicer
from prism_control.data.histories.readers import ask_readers
from prism_formats.archive import pack
from prism_gateway.e2b.envd import watchers
from tests.rigs import file_trees as trees


async def test_no_other_replica_answers_for_a_writer_that_still_stores_a_step() -> None:
    ask = AsyncMock(side_effect=[StepPendingError("wait"), "an earlier step"])
    with pytest.raises(StepPendingError):
        await ask_readers(Mock(), Mock(), ask, [Mock(), Mock()])


@pytest.mark.parametrize("is_machine", [True, False])
async def test_only_a_machine_loses_its_unread_steps_in_a_crash(is_machine: bool) -> None:
    histories = Mock(state=Mock(is_machine=AsyncMock(return_value=is_machine)))
    await Histories.crashed(histories, "sb")
    assert histories.find().writer.give_up_files.called == is_machine


@pytest.mark.parametrize("is_idle", [True, False])
def test_a_disk_whose_writes_do_not_end_is_frozen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_idle: bool
) -> None:
    monkeypatch.setattr(scan, "libc", Mock(syncfs=lambda _: 0))
    monkeypatch.setattr(scan, "_wait_for_device", lambda _: is_idle)
    with trees.opened(tmp_path) as top:
        scan.OpenDisk(top, frozen := MagicMock()).sync()
    assert frozen().__enter__.called != is_idle


def test_a_history_says_that_a_full_disk_has_cost_it_steps() -> None:
    appender = StepAppender("sb", sandbox_pb2.SandboxSpec())
    appender.keep([PendingStep(history_pb2.Step(number=it), "") for it in range(1002)], "full")
    assert [it.number for it in appender.unstored if "missing" in it.gap] == [2]


def test_a_mark_shows_that_arguments_are_missing() -> None:
    call = {"tool_name": "tool", "tool_input": dict.fromkeys(range(33), "")}
    assert parse_claim(json.dumps(call).encode())[-2:] == ["31=", "…"]


async def test_a_long_search_text_is_refused() -> None:
    request = history_pb2.ListStepsRequest(search="x" * 1001)
    with pytest.raises(InvalidArgumentError, match="search"):
        await HistoryServicer.ListSteps(Mock(), request, Mock())


def test_a_copy_warns_once_if_it_splits_hard_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pack, "_LINKED_FILES_MAX", 0)
    (tmp_path / "a").touch()
    (tmp_path / "b").hardlink_to(tmp_path / "a")
    (problem,) = (it for part in trees.pack(tmp_path) for it in part.problems)
    assert "hard links" in problem.message


def test_a_copy_does_not_truncate_a_file_without_a_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pack, "CHUNK_BYTES_MAX", 16)
    with pytest.raises(OSError, match="reports no size"):
        trees.pack(Path("/proc/self/status"))


def test_a_container_warns_of_aliases_that_do_not_resolve() -> None:
    network = Mock(private="net", id="1")
    container = Mock(id="id", reference="", networks={network: [f"a{it}" for it in range(16)]})
    container.name = "web"
    container.settings = Mock(config={"Hostname": ""})
    container.settings.spec = sandbox_pb2.SandboxSpec()
    container.context.template = sandbox_pb2.CreateSandboxRequest()
    sandbox_request(container)
    container.context.warn.assert_called_once_with("web has too many names: Prism ignores a15, id")


async def test_scores_that_do_not_fit_are_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scores, "Connection", Mock())
    monkeypatch.setattr(scores, "AsyncHistories", lambda _: AsyncMock())
    monkeypatch.setattr(scores, "logger", logger := Mock())
    await scores.record_scores("sb", {f"s{it}": 1 for it in range(65)}, {})
    assert logger.warning.call_args.args[1:] == (2, "sb")


async def test_a_poll_fails_once_after_dropped_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchers, "_EVENTS_MAX", 1)
    events = watchers.Events("project", Counter())
    events.add({"name": "old"})
    events.add({"name": "new"})
    service = Mock(_find=lambda *_: AsyncMock(events=events))
    with pytest.raises(QueueFullError):
        await watchers.Watchers.fetch(service, Mock(), {})
    assert await watchers.Watchers.fetch(service, Mock(), {}) == {"events": [{"name": "new"}]}


def test_a_user_does_not_lose_the_groups_at_the_end_of_a_large_file(tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/passwd").write_text("ann:x:7:7::/:\n")
    (tmp_path / "etc/group").write_text("\n" * (128 << 10) + "late:x:9:ann\n")
    with trees.opened(tmp_path) as top:
        with pytest.raises(InvalidArgumentError, match="larger than 128 KiB"):
            find_user(top, "ann")
        assert find_user(top, "7:9").gid == 9


def test_a_long_rule_of_gitignore_is_not_skipped() -> None:
    assert not [*parse_rules(b"#" * 2000)]
    with pytest.raises(OSError, match="too long"):
        list(parse_rules(b"!" + b"a/" * 1000))


async def test_a_skipped_ca_bundle_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    files = MagicMock()
    files.read().__aiter__.return_value = [bytes(5 << 20)]
    assert await certificates._read(files, "/bundle") == b""
    assert "too large" in caplog.text


def test_a_long_output_for_smolagents_keeps_both_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    process = MagicMock()
    monkeypatch.setattr("prism_client.aio.operations.commands.start", AsyncMock())
    monkeypatch.setattr("prism_client.Exec", Mock(return_value=process))
    # Importing the package would need smolagents.
    module = runpy.run_path(str(Path(scores.__file__).with_name("smolagents") / "session.py"))
    output = Mock(stream="stderr", data=b"first" + bytes(2 << 20) + b"last")
    process.__iter__.return_value = [output]
    with pytest.raises(module["SessionEndedError"], match=r"^first\x00+last"):
        module["PythonSession"](Mock())._run("")
