"""Steps of a history for the fake control plane."""

from prism.history.v1 import history_pb2 as pb


def command(number: int, script: str, **fields: object) -> pb.Step:
    given: dict[str, object] = {"exit": {}, **fields}
    return pb.Step(number=number, kind=pb.STEP_KIND_COMMAND, argv=["sh", "-c", script], **given)
