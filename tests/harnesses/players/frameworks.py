"""One episode with each framework that has its own loop. Only one of them is installed."""

import asyncio
import functools
import json
import re
import tempfile
import uuid
from pathlib import Path
from typing import Any
from unittest import mock

from script import ANSWER, TEST, ask


def with_inspect_ai() -> bool:
    from inspect_ai import Task, eval
    from inspect_ai.dataset import Sample
    from inspect_ai.model import ModelOutput, ModelUsage, get_model
    from inspect_ai.scorer import Score, accuracy, scorer
    from inspect_ai.solver import generate, use_tools
    from inspect_ai.tool import bash
    from inspect_ai.util import sandbox

    def reply(messages: list[Any], *_: object) -> ModelOutput:
        last = messages[-1]
        if command := ask(f"{last.text} {last.error}" if last.role == "tool" else None):
            output = ModelOutput.for_tool_call("mockllm", "bash", {"command": command})
        else:
            output = ModelOutput.from_content("mockllm", "Done.")
        output.usage = ModelUsage()  # to count tokens, Inspect would download a file
        return output

    @scorer(metrics=[accuracy()])
    def has_log() -> Any:
        async def score(*_: object) -> Score:
            return Score(value=(await sandbox().exec(["sh", "-c", TEST])).success)

        return score

    solver = [use_tools(bash()), generate()]
    task = Task([Sample("Work.")], solver=solver, scorer=has_log(), sandbox="prism")
    model = get_model("mockllm/model", custom_outputs=reply, memoize=False)
    [log] = eval(task, model=model, display="none", retry_on_error=5)
    assert log.status == "success", log.error
    return log.samples[0].scores["has_log"].value


async def with_harbor() -> float:
    from harbor.job import Job
    from harbor.models.job.config import JobConfig

    folder = Path(tempfile.mkdtemp(dir=Path.cwd()))
    files = {
        "instruction.md": "Work.",
        "task.toml": '[environment]\ndocker_image = "host"\nnetwork_mode = "no-network"\n',
        "environment/empty": "",
        "tests/test.sh": f"#!/bin/bash\n{TEST}\necho $((! $?)) > /logs/verifier/reward.txt\n",
    }
    for name, text in files.items():
        (folder / "task" / name).parent.mkdir(exist_ok=True)
        (folder / "task" / name).write_text(text)
    config = JobConfig(
        jobs_dir=folder / "jobs",
        tasks=[{"path": folder / "task"}],
        agents=[{"import_path": "harbor_agent:ScriptedAgent"}],
        environment={"import_path": "prism_client.integrations.harbor:PrismEnvironment"},
        retry={"max_retries": 5},
        quiet=True,
    )
    job = await Job.create(config)
    [trial] = (await job.run()).trial_results
    assert trial.exception_info is None, trial.exception_info
    return trial.verifier_result.rewards["reward"]


@functools.cache
def _swebench() -> Any:
    from minisweagent.run.benchmarks import swebench

    from prism_client.integrations.mini_swe_agent import replace_docker

    replace_docker()
    return swebench


def with_mini_swe_agent() -> bool:
    from minisweagent.models.test_models import DeterministicModel, make_output

    class Model(DeterministicModel):
        def query(self, messages: list[Any], **_: object) -> Any:
            command = ask(messages[-1]["content"] if len(messages) > 2 else None)
            submit = "echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT; cat /tmp/log"
            return make_output("", [{"command": command or submit}], cost=0)

    swebench = _swebench()
    instance = {"instance_id": "task", "problem_statement": "Work.", "image_name": "host"}
    config = {"agent": {"system_template": "", "instance_template": "", "step_limit": 10}}
    with mock.patch.object(swebench, "get_model", return_value=Model(outputs=[])):
        swebench.process_instance(instance, Path.cwd(), config, swebench.RunBatchProgressManager(1))
    return json.loads(Path("preds.json").read_text())["task"]["model_patch"] == "1\n2\n"


def with_deepagents() -> bool:
    from deepagents import create_deep_agent
    from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
    from langchain_core.messages import AIMessage
    from langchain_core.outputs import ChatGeneration, ChatResult

    from prism_client.integrations.deepagents import PrismSandbox

    class Model(GenericFakeChatModel):
        def bind_tools(self, *_: object, **options: object) -> "Model":
            return self

        def _generate(self, messages: list[Any], *_: object, **options: object) -> ChatResult:
            last = messages[-1]
            command = ask(last.text if last.type == "tool" else None)
            call = {"name": "execute", "args": {"command": command}, "id": uuid.uuid4().hex}
            message = AIMessage("", tool_calls=[call]) if command else AIMessage(last.text)
            return ChatResult(generations=[ChatGeneration(message=message)])

    with PrismSandbox() as backend:
        agent = create_deep_agent(model=Model(messages=iter(())), backend=backend)
        return ANSWER in agent.invoke({"messages": [("user", "Work.")]})["messages"][-1].text


async def with_openai_agents() -> bool:
    from agents import RunConfig, Runner
    from agents.sandbox import SandboxAgent, SandboxRunConfig
    from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call

    from prism_client.integrations.openai_agents import PrismSandboxClient

    async def reply(call: Any) -> list[Any]:
        output = call.input[-1].get("output")
        # These lines differ in each run.
        output = output and re.sub(r"(Chunk ID|Wall time).*\n", "", output)
        if command := await asyncio.to_thread(ask, output):
            return [function_call("exec_command", {"cmd": command}, call_id=uuid.uuid4().hex)]
        return [assistant_message(output)]

    agent = SandboxAgent(name="agent", model=ScriptedModel([ModelStep.respond(reply)] * 10))
    config = RunConfig(tracing_disabled=True, sandbox=SandboxRunConfig(client=PrismSandboxClient()))
    return ANSWER in (await Runner.run(agent, "Work.", run_config=config)).final_output


def with_smolagents() -> bool:
    from smolagents import ChatMessage, CodeAgent, Model

    from prism_client.integrations.smolagents import PrismExecutor

    class Scripted(Model):
        def generate(self, messages: list[Any], **_: object) -> ChatMessage:
            last = messages[-1].content[0]["text"]
            if command := ask(last if len(messages) > 2 else None):
                code = f"import subprocess; print(subprocess.getstatusoutput({command!r}))"
            else:
                code = f"final_answer({ANSWER in last})"
            return ChatMessage(role="assistant", content=f"<code>\n{code}\n</code>")

    with CodeAgent([], Scripted(model_id="scripted"), executor=PrismExecutor()) as agent:
        return agent.run("Work.") is True
