"""Programs that start and stop nodes."""

import asyncio
import json
from pathlib import Path

import pytest

from prism_control.scaling import provider
from prism_control.scaling.provider import ProviderError, Providers
from prism_control.state.node_groups import NodeGroupRow
from tests.rigs.waiting import wait_for

GROUP = NodeGroupRow("cpu", "mycloud", 5, options=(("type", "big"),))


def write_provider(directory: Path, script: str) -> Providers:
    (directory / "mycloud").write_text(f"#!/bin/sh\n{script}\n")
    (directory / "mycloud").chmod(0o755)
    providers = Providers(directory)
    providers.cluster = "c7"
    providers.control = lambda: ["c1:8008"]
    return providers


async def test_a_program_gets_the_details_and_lists_machines(tmp_path: Path) -> None:
    providers = write_provider(
        tmp_path, f"cat > {tmp_path}/given.$1; echo cpu-1; echo cpu-2 ending; echo cpu-3 ended"
    )
    existing = await providers.existing(GROUP)
    assert existing == ({"cpu-1", "cpu-2"}, {"cpu-2"}, {"cpu-3"}, "", "")
    await providers.start(GROUP, ["cpu-3"])
    assert json.loads((tmp_path / "given.start").read_text()) == {
        "cluster": "c7",
        "group": "cpu",
        "options": {"type": "big"},
        "control": ["c1:8008"],
        "names": ["cpu-3"],
    }


async def test_a_program_that_hangs_ends_with_all_that_it_has_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slack: int
) -> None:
    monkeypatch.setattr(provider, "_TIMEOUT_S", 0.5 * slack)
    providers = write_provider(tmp_path, f"sleep 600 & echo $! >{tmp_path}/pid; wait")
    with pytest.raises(ProviderError, match="`list` did not end within"):
        await providers.existing(GROUP)
    command = Path(f"/proc/{int((tmp_path / 'pid').read_text())}/cmdline")

    def has_ended() -> bool:
        try:
            return not command.read_bytes()  # a zombie has none
        except OSError:
            return True

    wait_for("the end of its child", has_ended)


async def test_a_program_cannot_fill_the_memory_of_a_control_node(tmp_path: Path) -> None:
    providers = write_provider(tmp_path, "yes cpu-00000001")
    async with asyncio.timeout(30):
        with pytest.raises(ProviderError, match="it writes more than 2 MiB"):
            await providers.existing(GROUP)


async def test_problems_cannot_control_the_terminal_of_an_operator(tmp_path: Path) -> None:
    providers = write_provider(
        tmp_path, r"printf '! no\033[2J image\n! more\n? a\007slot\ncpu-1\n'"
    )
    assert await providers.existing(GROUP) == ({"cpu-1"}, set(), set(), "no [2J image", "a slot")
    providers = write_provider(tmp_path, r"printf 'no\033]0;x\007\nimage' >&2; exit 1")
    with pytest.raises(ProviderError, match=r"^no ]0;x image$"):
        await providers.existing(GROUP)
    with pytest.raises(ProviderError, match="there is no provider 'mycloud': put a program at"):
        await Providers(tmp_path / "none").existing(GROUP)
