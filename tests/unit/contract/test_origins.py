"""Each failure says whose it is."""

import re
from pathlib import Path

import pytest

from prism_contract.causes import Condition
from prism_contract.errors import DiskFullError, PrismError, SandboxGoneError
from prism_contract.origins import BY_SANDBOX, CLUSTER_FAULTS, REASONS
from prism_contract.rpc.status import RemoteError, to_status

_REASON = re.compile(r'\breason(?:, [\w.]+)? ?= ?"([A-Z_]*[A-Z])"|^_?([A-Z_]+): Final = "\2"', re.M)


def test_each_reason_in_the_source_has_one_origin() -> None:
    listed = [*" ".join(REASONS.values()).split(), *CLUSTER_FAULTS]
    texts = (each.read_text() for each in Path(__file__).parents[3].glob("prism_*/**/*.py"))
    found = {"".join(groups) for text in texts for groups in _REASON.findall(text)}
    assert len(listed) == len(set(listed))
    assert found - set(listed) == {"FILE_ENOTDIR"}  # error numbers have a rule


@pytest.mark.parametrize(
    ("error", "origin"),
    [
        (Condition("a", "STOPPED", "OUT_OF_MEMORY").explain(SandboxGoneError("")), "sandbox"),
        (Condition("a", "STOPPED", "").explain(SandboxGoneError("")), "caller"),
        (Condition("a", "LOST", "NODE_LOST").explain(SandboxGoneError("")), "cluster"),
        (DiskFullError(""), "cluster"),
        (DiskFullError("", metadata=BY_SANDBOX), "sandbox"),
        (PrismError("", reason="FILE_ELOOP"), "sandbox"),
        (PrismError("", reason="FILE_EIO"), "cluster"),
        (PrismError("", reason="NEW", metadata={"origin": "nobody"}), "cluster"),
    ],
)
def test_a_client_learns_the_origin(error: PrismError, origin: str) -> None:
    received = RemoteError(to_status(error))
    assert error.origin == received.origin == received.metadata["origin"] == origin
