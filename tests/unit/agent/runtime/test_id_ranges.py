"""Each sandbox of a machine has its own range of user ids, also with several agents."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from prism_agent.errors import StartError
from prism_agent.runtime.id_ranges import IDS_PER_SANDBOX, IdRanges

_PER_BLOCK = 256


@pytest.fixture
def claims(tmp_path: Path) -> Path:
    return tmp_path / "run" / "ids"


def owner(tmp_path: Path, name: str) -> Path:
    """Return the data directory of an agent."""
    path = tmp_path / name
    path.mkdir()
    return path


def test_ranges_of_several_agents_do_not_overlap(tmp_path: Path, claims: Path) -> None:
    agents = [IdRanges(owner(tmp_path, name), (), claims) for name in ("one", "two")]
    with ThreadPoolExecutor(8) as threads:
        taken = list(threads.map(lambda number: agents[number % 2].take(), range(3 * _PER_BLOCK)))
    assert len(set(taken)) == len(taken)
    assert all(first % IDS_PER_SANDBOX == 0 for first in taken)


@pytest.mark.parametrize("count", [2, _PER_BLOCK])
def test_restarted_agent_keeps_its_block_and_the_ranges_in_use(
    tmp_path: Path, claims: Path, count: int
) -> None:
    path = owner(tmp_path, "one")
    earlier = IdRanges(path, (), claims)
    used = [earlier.take() for _ in range(count)]
    restarted = IdRanges(path, used, claims)
    assert restarted.take() not in used
    assert len(list(claims.iterdir())) == (1 if count < _PER_BLOCK else 2)


def test_a_machine_without_free_ids_says_how_to_get_some(tmp_path: Path, claims: Path) -> None:
    def start_agents() -> None:
        for number in range(1000):
            IdRanges(owner(tmp_path, str(number)), (), claims).take()

    with pytest.raises(StartError, match=f"each file in {claims} keeps some"):
        start_agents()
    next(claims.iterdir()).unlink()
    assert IdRanges(owner(tmp_path, "new"), (), claims).take()


def test_a_sandbox_of_another_runtime_does_not_keep_a_claim(tmp_path: Path, claims: Path) -> None:
    path = owner(tmp_path, "one")
    own = IdRanges(path, (), claims).take()
    other = IdRanges(owner(tmp_path, "two"), (), claims).take()
    restarted = IdRanges(path, (own, other), claims)
    restarted.close()
    assert (claims / str(own)).exists()
    restarted.release(own)
    restarted.close()
    assert list(claims.iterdir()) == [claims / str(other)]
