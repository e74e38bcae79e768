"""What is true for all commands of `prismctl`.

Wrong values and names need a real cluster: see tests/integration/test_prismctl.py.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
import yaml
from click.testing import CliRunner
from prism.access.v1 import access_pb2
from prism.cluster.v1 import cluster_pb2
from prism.image.v1 import image_pb2
from prism.region.v1 import region_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.app import app
from prism_cli.groups import CommandGroup
from prism_contract import __version__
from tests.cli.runners import Run, WebServer
from tests.rigs.fakes.prism import FakePrism

#: Commands that also work without the word `sandbox`.
SHORT = (
    "run", "create", "exec", "shell", "ls", "logs", "cp", "start", "stop", "restore", "rm", "kill",
)  # fmt: skip
APP = "127.0.0.1:9/app:1"
#: By command: arguments with which it succeeds, in this order.
ARGUMENTS = {
    "create": "new", "exec": "-d web wait", "kill": "web ex-1", "ls": "", "logs": "web",
    "cp": "config.json web:", "stop": "web", "start": "web", "rm": "new",
    "sandbox info": "web", "sandbox explain": "web", "sandbox execs": "web", "sandbox top": "",
    "sandbox url": "web 80", "sandbox update": "web --cpu 1", "sandbox pause": "web",
    "sandbox resume": "web", "sandbox snapshot": "web", "sandbox fork": "web",
    "sandbox commit": f"web {APP}", "sandbox connections": "web", "restore": "web a",
    "sandbox diff": "web", "snapshot diff": "a", "sandbox allow": "web a.org",
    "image pull": APP, "image ls": "", "image info": APP, "image rm": APP, "image prune": "",
    "image import": "config.json", "image export": f"{APP} app.tar", "image push": APP,
    "image login": "-f config.json", "image logout": "127.0.0.1:9", "image logins": "",
    "snapshot ls": "", "snapshot info": "a", "snapshot pull": "a", "snapshot rm": "a",
    "volume create": "a", "volume ls": "", "volume info": "a", "volume rm": "a",
    "recording ls": "", "recording export": "a a.tar", "recording rm": "a",
    "history steps": "web", "history ls": "", "history info": "web",
    "history rm": "web", "history annotate": "web --score a=1",
    "secret create": "A", "secret ls": "", "secret rm": "A",
    "ssh setup": "", "login": "", "whoami": "", "logout": "",
    "project create": "a", "project ls": "", "project info": "a", "project update": "a --cpu 0",
    "project usage": "", "project rm": "a",
    "token create": "a --role user", "token ls": "", "token rotate": "a", "token revoke": "a",
    "invite control-node": "", "invite agent": "", "invite laptop": "a", "invite revoke": "",
    "cert init": "", "cert issue": "control",
    "node ls": "", "node info": "a", "node top": "", "node cordon": "a", "node uncordon": "a",
    "node grant": "a", "node drain": "a", "node rm": "a",
    "node-group create": "a --provider local --max 1", "node-group ls": "", "node-group info": "a",
    "node-group update": "a --min 0", "node-group rm": "a",
    "control-node ls": "", "control-node info": "a", "control-node add": "127.0.0.1:9",
    "control-node rm": "a", "control-node transfer-leader": "",
    "region join": "a 127.0.0.1:9", "region ls": "", "region info": "a", "region leave": "",
    "region rm": "a",
    "info": "", "backup": "backup", "bench workloads": "list", "console": "",
}  # fmt: skip
#: Their standard output is that of another program, a script or a protocol.
OTHER_OUTPUT = {
    "run",
    "shell",
    "sandbox attach",
    "completion",
    "mcp",
    "docker",
    "snapshot cat",
    "history export",
}
#: Their own tests read their JSON.
TESTED_ELSEWHERE = {
    "node crash",
    "sandbox forward",
    "image build",
    "image warm",
    "doctor",
    "bench episodes",
    "recording import",
    "up",
    "down",
    "status",
}


def walk(group: CommandGroup, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the words of all commands."""
    context = click.Context(group)
    for name in group.list_commands(context):
        child = group.get_command(context, name)
        if isinstance(child, CommandGroup):
            yield from walk(child, (*path, name))
        elif path != ("sandbox",) or name not in SHORT:
            yield (*path, name)


def test_every_command_has_help_with_examples_and_one_line_in_the_list() -> None:
    def help_of(words: tuple[str, ...]) -> str:
        return CliRunner().invoke(app, [*words, "--help"], terminal_width=80).output

    assert CliRunner().invoke(app, ["--version"]).output == f"prismctl {__version__}\n"
    for words in walk(app):
        text = help_of(words)
        assert f"prismctl {' '.join(words)}" in text.split("Examples:\n")[1]
        assert all(each in text for each in ("--api", "--output", "--request-timeout", "--verbose"))
        # Its summary is neither cut nor continued in the next line.
        assert re.search(rf"\n  {words[-1]} .*(?<!\.\.\.)\n(?!     )", help_of(words[:-1])), words


@pytest.mark.parametrize("form", ["table", "name", "json", "yaml"])
def test_every_command_writes_the_format_that_is_asked_for(
    inline: Run,
    fake: FakePrism,
    web_server: WebServer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    form: str,
) -> None:
    assert {" ".join(words) for words in walk(app)} == {
        *ARGUMENTS,
        *OTHER_OUTPUT,
        *TESTED_ELSEWHERE,
    }
    monkeypatch.chdir(tmp_path)
    logins = {f"127.0.0.1:{port}": {"username": "a", "password": "b"} for port in (8, 9)}
    Path("config.json").write_text(json.dumps({"auths": logins}))
    fake.put("web")
    fake.logs = [pb.StreamLogsResponse(data=b"a line")]
    fake.answers |= {
        "GetCaller": access_pb2.Caller(tokens_required=True),
        "ListControlNodes": cluster_pb2.ListControlNodesResponse(
            control_nodes=[{"name": "a", "api_address": "a:1"}]
        ),
        "ListRegions": region_pb2.ListRegionsResponse(regions=[{"name": "a", "is_here": True}]),
        "PullImage": [image_pb2.PullImageResponse(image={"references": [APP]})],
    }
    env = {"HOME": str(tmp_path), "PRISM_GATEWAY": web_server.url}
    for command, arguments in ARGUMENTS.items():
        done = inline("-o", form, *command.split(), *arguments.split(), stdin=b"text", env=env)
        if load := {"json": json.loads, "yaml": yaml.safe_load}.get(form):
            assert isinstance(load(done.stdout or "0"), dict | list), command


def test_every_command_that_changes_an_object_needs_an_option(inline: Run, fake: FakePrism) -> None:
    commands = [words for words in walk(app) if words[-1] in ("set", "update")]
    assert len(commands) >= 3
    for words in commands:
        done = inline(*words, "web", "--request-timeout", "60", status=2)
        assert fake.calls == [], words
        assert b"Nothing to change; give one of --" in done.stderr
