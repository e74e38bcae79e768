"""The redactor of histories. An input is a secret, and then a NUL before each command."""

from unittest.mock import patch

from prism.history.v1 import history_pb2

from prism_agent.data.workers.runner import JobRunner
from prism_agent.sandboxes.history.texts import Programs, RawTexts, Redactor


def run(data: bytes) -> None:
    secret, *commands = data.decode(errors="replace").split("\0")
    redactor = Redactor()
    redactor.learn([secret])
    output = data.partition(b"\0")[2]
    raw = RawTexts(
        output + secret.encode() + output,
        is_whole_output=len(data) % 2 == 0,
        programs=Programs([[each] for each in commands], [secret]),
    )
    step = history_pb2.Step(argv=commands, message="".join(commands[:1]))
    # In a worker, the fuzzer would see neither the coverage nor the cost.
    with patch.object(JobRunner, "call", lambda _, work, *arguments: work(*arguments)):
        redactor.finish(step, raw, len(raw.output))
    if secret and "*" not in secret:  # stars replace a secret
        assert secret.encode() not in step.output
