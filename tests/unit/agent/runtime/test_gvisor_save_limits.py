"""The memory limits of gVisor's saves."""

import pytest

from prism_agent.runtime.gvisor import save_limits
from prism_contract.limits import MIB


@pytest.mark.parametrize(
    ("used", "heap", "limit"), [(100, 30, 256), (250, 30, 286), (310, 300, 556), (990, 900, 1024)]
)
def test_only_the_kernel_may_exceed_the_limit_after_a_save(
    used: int, heap: int, limit: int
) -> None:
    assert save_limits.after_save(256 * MIB, used * MIB, heap * MIB) == limit * MIB


def test_a_large_kernel_prevents_a_save() -> None:
    assert save_limits.fits(256 * MIB, 256 * MIB, 100 * MIB)
    assert not save_limits.fits(256 * MIB, 210 * MIB, 200 * MIB)


def test_programs_that_have_taken_the_memory_of_the_kernel_prevent_a_save() -> None:
    assert not save_limits.fits(256 * MIB, 477 * MIB, 77 * MIB)
