"""The protos, the command line and the SDK have the same names, as docs/concepts.md spells them."""

import importlib
import inspect
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import pytest
from google.protobuf.descriptor import Descriptor
from prism.sandbox.v1 import sandbox_pb2 as pb

import prism_client as sdk
from prism_cli.app import app
from prism_cli.global_options import GLOBAL_OPTIONS

ROOT = Path(__file__).parents[2]
CLI_VERBS = {"ls": "list", "info": "get", "rm": "delete"}
#: Commands that are no single call of the API: they combine calls, or work without a cluster.
COMBINED = {
    *("sandbox run", "sandbox shell", "sandbox cp", "sandbox explain", "sandbox url"),
    "sandbox allow",  # a part of UpdateSandbox
    "node grant",  # CreateNodeGrant, which has no path in the REST API
    *("image warm", "image prune", "image build", "snapshot pull", "control-node info"),
    *("region info", "region leave", "sandbox top", "node top"),
    *("sandbox diff", "snapshot diff", "snapshot cat"),
    *("recording export", "recording import", "history export"),
}
#: Calls whose name has another noun than the one in front of the command, or none.
OTHER_NOUN = {
    "sandbox exec": "Exec",
    "sandbox execs": "ListExecs",
    "sandbox connections": "ListConnections",
    "sandbox attach": "AttachExec",
    "sandbox kill": "KillExec",
    "sandbox logs": "StreamLogs",
    "sandbox forward": "ForwardPort",
    "sandbox snapshot": "CreateSnapshot",
    "image login": "Login",
    "image logout": "Logout",
    "image logins": "ListLogins",
    "history steps": "ListSteps",
    "project usage": "ListUsage",
    "control-node transfer-leader": "TransferLeadership",
}
#: Groups of commands that stand for no resource of the API.
TOOLS = {"bench", "ssh", "cert", "invite"}
#: What the SDK does with the stream of an exec.
STREAM_METHODS = {"lines", "wait", "communicate", "write", "close_stdin", "resize", "disconnect"}


def rpcs() -> set[str]:
    """Return the names of all calls for clients: those that have a path in the REST API."""
    return {
        method.name
        for file in (ROOT / "proto/prism").glob("*/v1/*.proto")
        for service in importlib.import_module(
            f"prism.{file.parts[-3]}.v1.{file.stem}_pb2"
        ).DESCRIPTOR.services_by_name.values()
        for method in service.methods
        if method.GetOptions().ListFields()
    }


def children(group: click.Group) -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        if command := group.get_command(context, name):
            yield name, command


COMMANDS = {
    f"{noun} {verb}": command
    for noun, group in children(app)
    if isinstance(group, click.Group) and noun not in TOOLS
    for verb, command in children(group)
}


def plain(name: str) -> str:
    """Return the name of a field, a flag or an argument without its unit and its plural."""
    name = name.removeprefix("--").replace("-", "_").replace("_bytes_per_second", "_rate")
    return re.sub(r"(_bytes|_millicores|_max)$", "", name).removesuffix("s")


def flags(command: str) -> set[str]:
    """Return the long options of a command. Each may have only one."""
    found = set()
    for option in COMMANDS[command].params:
        if isinstance(option, click.Option) and option not in GLOBAL_OPTIONS:
            (name,) = (each for each in option.opts if each.startswith("--"))
            found.add(plain(name))
    return found


def arguments(function: Callable[..., object]) -> set[str]:
    parameters = inspect.signature(function).parameters.values()
    return {plain(each.name) for each in parameters if each.kind is each.KEYWORD_ONLY}


def fields(message: Descriptor) -> set[str]:
    """Return the fields of a message, with those of the parts of a spec."""
    found = set()
    for field in message.fields:
        found.add(plain(field.name))
        if field.name in ("spec", "limits", "network"):
            found |= fields(field.message_type)
    return found


def test_each_command_is_named_after_its_call() -> None:
    known = rpcs()
    unknown = []
    for words in COMMANDS.keys() - COMBINED:
        noun, verb = words.split()
        name = f"{CLI_VERBS.get(verb, verb)}-{noun}".title().replace("-", "")
        if words in OTHER_NOUN:
            assert verb.split("-")[0] in OTHER_NOUN[words].lower()
            name = OTHER_NOUN[words]
        if known.isdisjoint({name, f"{name}s", f"{name}es", f"{name[:-1]}ies"}):
            unknown.append(f"prismctl {words}: the API has no {name}")
    assert not unknown
    assert COMBINED | OTHER_NOUN.keys() <= COMMANDS.keys()


@pytest.mark.parametrize(
    ("noun", "kind", "own"),
    [
        (
            "sandbox",
            sdk.Sandbox,
            {"connect", "restart", "start_exec", "history", "usage", "submission", "run_agent"}
            | {"reverse_forward"},  # forward --reverse
        ),
        ("sandbox", sdk.Exec, STREAM_METHODS),
        ("volume", sdk.Volumes, set()),
        ("recording", sdk.Recordings, {"get", "import_"}),
        ("history", sdk.Histories, set()),
        ("secret", sdk.Secrets, set()),
        ("snapshot", sdk.Snapshots, {"open"}),
        ("image", sdk.Images, {"import_dir"}),
    ],
)
def test_each_method_of_the_sdk_is_named_after_its_command(
    noun: str, kind: type, own: set[str]
) -> None:
    verbs = {words.split()[1] for words in COMMANDS if words.split()[0] == noun}
    verbs |= {CLI_VERBS[verb] for verb in verbs & CLI_VERBS.keys()}
    methods = {name for name in dir(kind) if name[0] != "_" and callable(getattr(kind, name))}
    assert methods - verbs == own


def test_options_of_a_new_sandbox_have_the_same_names() -> None:
    of_sdk = {plain(name) for name in sdk.SandboxOptions.__annotations__}
    of_sdk |= {"image", *arguments(sdk.Prism.create_many)}
    of_api = fields(pb.CreateSandboxRequest.DESCRIPTOR)
    of_api |= fields(pb.BatchCreateSandboxesRequest.DESCRIPTOR)
    # These become an image, labels or a part of the start command; the client waits for the start.
    assert of_sdk - of_api == {
        "node",
        "snapshot",
        "public_port",
        "wake_on_request",
        "ready_check",
        "ready_timeout",
        "stateles",  # `plain` takes the last letter for a plural
        "start_timeout",
    }
    of_cli = flags("sandbox create")
    assert of_sdk - of_cli == {"start_timeout"}
    assert of_cli - of_sdk - of_api == {"count", "file", "compose", "profile", "wait"}
    assert flags("sandbox run") - flags("sandbox exec") <= of_cli
    assert flags("sandbox fork") <= of_cli


def test_options_of_an_update_have_the_same_names() -> None:
    of_sdk = arguments(sdk.Sandbox.update)
    of_start_command = {"ready_check", "ready_timeout", "stateles"}
    assert of_sdk - of_start_command <= fields(pb.UpdateSandboxRequest.DESCRIPTOR)
    assert of_sdk == flags("sandbox update") - {"deny_all", "no_start_command"}
    assert of_sdk <= flags("sandbox create")


def test_options_of_an_exec_have_the_same_names() -> None:
    of_api = fields(pb.ExecStart.DESCRIPTOR)
    assert arguments(sdk.Sandbox.start_exec) - of_api == {"bash"}  # it chooses `argv`
    # The first two are those of `subprocess.run`.
    assert arguments(sdk.Sandbox.exec) - of_api == {"input", "check", "output_limit", "bash"}
    # Docker's -i and -t, and an option that only prints a part of the answer.
    assert flags("sandbox exec") - of_api == {"interactive", "tty", "usage"}


def test_options_of_a_connection_have_the_same_names() -> None:
    of_cli = {plain(each.opts[-1]) for each in GLOBAL_OPTIONS}
    assert arguments(sdk.Prism.__init__) - of_cli == {"token"}  # others can see flags
