"""The texts with which programs in a sandbox mark steps."""

from prism.history.v1 import history_pb2

from prism_agent.network.parsers.marks import parse_claim


def run(data: bytes) -> None:
    assert 1 <= len(history_pb2.Step(argv=parse_claim(data)).argv) <= 33
