"""The episodes of `prismctl bench episodes` have the shape of real ones."""

import inspect
from unittest.mock import AsyncMock, MagicMock

import pytest

from prism_cli.bench import episodes_command
from prism_cli.bench.episodes import make_script
from prism_cli.bench.figures import percentile
from prism_cli.terminal.errors import CliError


def test_scripts_have_the_lengths_and_pauses_of_recorded_episodes() -> None:
    scripts = [make_script(1, number, time_scale=0.5) for number in range(1000)]
    commands = [command for each in scripts for command in each.commands]
    for values, expected in (
        ([len(each.commands) for each in scripts], [42, 96, 150]),
        ([each.pause_s / 0.5 for each in commands], [3.3, 12, 28]),
    ):
        assert [percentile(values, it) for it in (0.5, 0.9, 0.99)] == pytest.approx(expected, 0.1)
    assert sum(">>" in each.text for each in commands) == pytest.approx(len(commands) / 3, 0.05)
    assert {each.reward for each in scripts} == {0, 1}


def test_the_same_seed_gives_the_same_script() -> None:
    assert make_script(1, 0, 1) == make_script(1, 0, 1) != make_script(2, 0, 1)


def test_large_steps_have_the_mix_of_real_work_and_a_group_shares_its_install() -> None:
    scripts = [make_script(1, number, 0, length=1, step_scale=1) for number in range(800)]
    commands = [command for each in scripts for command in each.commands if command.is_large]
    for name, count in {"test-run": 800, "install": 200, "files": 8, "data": 8}.items():
        found = [each for each in commands if f"trees/{name}" in each.text]
        assert len(found) == count
        assert any(each.check for each in found)
    assert len({each.text for each in commands if "trees/install" in each.text}) == 200 / 8


@pytest.mark.parametrize("failing", ["sandboxes", "histories", "snapshot"])
def test_a_failed_removal_does_not_skip_the_others(
    failing: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = MagicMock(why_no_code=lambda: None)
    target.__enter__.return_value = target
    removals = {
        "sandboxes": target.remove_run,
        "histories": AsyncMock(),
        "snapshot": target.prism.snapshots.delete,
    }
    removals[failing].side_effect = CliError("not removed")
    windows = MagicMock(watch=AsyncMock(), unmeasured=[], total=MagicMock(wrong=[]))
    for name, replacement in {
        "target.connect": lambda _: target,
        "daemons.list_daemons": MagicMock(),
        "episodes.make_task": AsyncMock(),
        "episodes.Episodes": MagicMock(),
        "windows.Windows": lambda *_: windows,
        "episodes_command.client_config": MagicMock(),
        "episodes_command.write_results": MagicMock(),
        "episodes_command._remove_histories": removals["histories"],
    }.items():
        monkeypatch.setattr(f"prism_cli.bench.{name}", replacement)
    with pytest.raises(CliError, match="not removed"):
        inspect.unwrap(episodes_command.episodes)(MagicMock())
    assert all(each.called for each in removals.values())
