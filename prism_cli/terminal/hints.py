"""Hints for errors, and the mapping from request fields to command-line options."""

import os
import re
import shlex
from collections.abc import Sequence
from typing import Final

import click

from prism_contract.errors import PrismError, SandboxRestoredError

#: Maps request fields to the option or argument that sets them, apart from the fields that the
#: table of sandbox options has.
_FLAG_OF_FIELD: Final = {
    "api": "--api",
    "name": "NAME",
    "sandbox": "NAME",
    "node": "NODE",
    "image": "IMAGE",
    "request_id": "--request-id",
    "page_token": "the page token",
    "spec.start_command.args": "ARG",
    "spread": "--spread",
    "near": "--near",
    "network": "--network",
    "network.private": "--network",
    "quota.sandboxes": "--sandboxes",
    "quota.cpu_millicores": "--cpu",
    "quota.memory_bytes": "--memory",
    "quota.disk_bytes": "--disk",
    "quota.devices": "--devices",
    "quota.creates_per_second": "--creates-per-second",
    "quota.volumes": "--volumes",
    "quota.images": "--images",
    "quota.image_bytes": "--image-size",
    "quota.snapshots": "--snapshots",
    "quota.snapshot_bytes": "--snapshot-size",
    "weight": "--weight",
    "history": "--history",
    "regions": "--regions",
    "first_day": "--from",
    "last_day": "--to",
    "provider": "--provider",
    "nodes_max": "--max",
    "options": "--option",
    "schedules": "--schedule",
    "start_timeout": "--start-timeout",
    "tag": "--tag",
    "project": "--project",
    "role": "--role",
    "ttl": "--ttl",
    "uses": "--uses",
    "labels": "--label",
    "label_selector": "--label",
    "states": "--state",
    "grace_period": "--grace-period",
    "argv": "COMMAND",
    "env": "--env",
    "cwd": "--cwd",
    "user": "--user",
    "timeout": "--timeout",
    "cpu_time": "--cpu-time",
    "terminal": "-t",
    "exec_id": "EXEC_ID",
    "on_disconnect": "--on-disconnect",
    "since": "--since",
    "tail_lines": "--tail",
    "data": "standard input",
    "keep_owners": "--archive",
    "links": "--links",
    "port": "PORT",
    "size_bytes": "--size",
    "value": "the secret",
    "hosts": "--host",
    "header": "--header",
    "registry": "REGISTRY",
    "username": "--username",
    "password": "the password",
    "control_node": "NODE",
    "raft_address": "HOST:PORT",
    "token": "TOKEN",
}
#: Hints by the reason of the error.
_HINT_OF_REASON: Final = {
    "UNREACHABLE": "start a cluster, or give its address with --api HOST:PORT or PRISM_API",
    "NOT_AN_API": "check --api",
    "CONTEXT_FILE_UNREADABLE": "correct the file, or delete it",
    "STALLED": "wait longer with --request-timeout",
    "REQUEST_ID_REUSED": "use another --request-id, or none",
    "QUOTA_EXCEEDED": "delete what you do not need, or ask an operator for more",
    "NO_LEADER": "see the state of the cluster: prismctl info",
}
#: What to do if a sandbox has the wrong state.
_COMMAND_OF_STATE: Final = {
    "STOPPED": "start it: prismctl start",
    "FAILED": "it cannot start again: create another one; to see why: prismctl sandbox info",
    "QUEUED": "it starts when its node has capacity; to see more: prismctl sandbox info",
    "PAUSED": "to resume it: prismctl sandbox resume",
    "SAVED": "to resume it: prismctl sandbox resume",
}
#: The command that lists each kind of object, for the hint after a NOT_FOUND error.
_LIST_COMMANDS: Final = {
    "sandbox": "prismctl ls",
    "node_group": "prismctl node-group ls",
    "node": "prismctl node ls",
    "exec": "prismctl sandbox execs",
    "control_node": "prismctl control-node ls",
    "image": "prismctl image ls",
    "snapshot": "prismctl snapshot ls",
    "volume": "prismctl volume ls",
    "secret": "prismctl secret ls",
    "project": "prismctl project ls",
    "token": "prismctl token ls",
    "region": "prismctl region ls",
}
#: Characters in the name of a program that mean something to a shell.
_SHELL_SYNTAX: Final = re.compile(r"[\s|&;<>()$`'\"*?=]")
#: The builtins of every shell, followed by the builtins that only Bash has.
_SHELL_BUILTINS: Final = frozenset({
    "alias", "cd", "eval", "exec", "exit", "export", "for", "if", "read", "set", "trap", "type",
    "ulimit", "umask", "unset", "until", "wait", "while",
})  # fmt: skip
_BASH_BUILTINS: Final = frozenset({"[[", "declare", "history", "shopt", "source"})
#: The longest script that a hint repeats.
_SCRIPT_MAX: Final = 200
#: Some fields have the name of the enclosing message as a prefix.
_FIELD_PREFIXES: Final = ("start.", "request.", "exec_start.")


def flag_of(field: str) -> str:
    """Return the option or argument that sets a field of a request."""
    name = field
    for prefix in _FIELD_PREFIXES:
        name = name.removeprefix(prefix)
    name, bracket, key = name.partition("[")
    return (_find_flag(name) or name) + (f" {key.rstrip(']')}" if bracket else "")


def _find_flag(field: str) -> str | None:
    # Imported here, because commands without a failure do not need the table.
    from prism_client.options.apply import find_option

    if field not in _FLAG_OF_FIELD and (option := find_option(field)):
        return option.flag
    name = field.removeprefix("spec.")
    own = f"--{name.replace('_', '-')}" if name != field and name.isidentifier() else None
    return _FLAG_OF_FIELD.get(field) or _FLAG_OF_FIELD.get(name, own)


def with_flag(message: str, *, is_invalid: bool) -> str:
    """Return a message with an option instead of the field at its beginning.

    Args:
        message: Such as "spec.limits.memory_bytes: must be 16 MiB to 4 TiB".
        is_invalid: Whether the field has an invalid value. Otherwise the rest names the object, as
            in "name: there is no volume x", and the field would only repeat it.
    """
    field, colon, rest = message.partition(": ")
    if not colon or _find_flag(field) is None:
        return message
    return f"{flag_of(field)}: {rest}" if is_invalid else rest


def find_hint(error: PrismError, code: str) -> str:
    """Return what the user can do about an error; empty if nothing is known.

    `code` is the name of its gRPC status; empty if the error is not from a server.
    """
    if code == "UNAUTHENTICATED" and os.environ.get("PRISM_TOKEN"):
        return "the token is that of the variable PRISM_TOKEN: `unset PRISM_TOKEN` if it is old"
    if error.reason.startswith("FILE_") or "`prismctl " in error.message:
        return ""
    if error.reason in _HINT_OF_REASON:
        return _HINT_OF_REASON[error.reason]
    sandbox = _as_given(error.metadata.get("sandbox", "NAME"))
    if error.reason == SandboxRestoredError.reason:
        return f"see the steps: prismctl history {sandbox}"
    if error.reason == "WAIT_TIMEOUT":
        return f"see its progress: prismctl sandbox info {sandbox}"
    if error.metadata.get("missing") == "network":
        return "if the command needs one, add --allow-dns HOST:443"
    state = error.metadata.get("state", "")
    # If the sandbox could not start, another start would not help.
    if state in _COMMAND_OF_STATE and error.metadata.get("during") != "start":
        return hint_of_state(state, sandbox)
    if error.cause:
        return ""  # the message says what helps
    noun = "snapshot" if error.reason == "SNAPSHOT_NOT_FOUND" else error.metadata.get("resource")
    if code == "NOT_FOUND" and noun in _LIST_COMMANDS:
        return f"see what exists: {_list_command(noun)}"
    if code == "ALREADY_EXISTS" and noun == "secret":
        return "choose another name, or give it a new value with --replace"
    if code == "ALREADY_EXISTS" and noun in _LIST_COMMANDS:
        if not (name := error.metadata.get("name")):
            return "choose another name"
        name = _as_given(name) if noun == "sandbox" else name
        command = f"{_LIST_COMMANDS[noun].removesuffix('ls')}rm {shlex.quote(name)}"
        return f"choose another name, or remove the old one: {command}"
    if error.reason == "UNIMPLEMENTED":
        return "this server does not support it: is it the API port, and as new as prismctl?"
    if code == "OUT_OF_RANGE":
        return "repeat the command"
    if code == "DEADLINE_EXCEEDED":
        return "wait longer with --request-timeout; the server may still execute the request"
    if error.retry_after_s is not None:
        return f"try again in {max(error.retry_after_s, 0.1):.1f} s"
    return ""


def _as_given(sandbox: str) -> str:
    """Return a name as REGION/NAME if the command line has it so. NAME alone is another sandbox."""
    context = click.get_current_context(silent=True)
    given = {} if context is None else context.params
    texts = (given.get("name"), given.get("name_option"), *(given.get("names") or ()))
    return next((it for it in map(str, texts) if it.endswith(f"/{sandbox}")), sandbox)


def hint_of_state(state: str, sandbox: str) -> str:
    """Return what to do if a sandbox has a state such as STOPPED; empty if nothing is known."""
    return f"{_COMMAND_OF_STATE[state]} {sandbox}" if state in _COMMAND_OF_STATE else ""


def with_shell(argv: Sequence[str]) -> str:
    """Return the command as `sh -c …` if it is a builtin or has shell syntax; else nothing."""
    if not argv:
        return ""
    program, *arguments = argv
    is_bash_builtin = program in _BASH_BUILTINS
    if not (is_bash_builtin or program in _SHELL_BUILTINS or _SHELL_SYNTAX.search(program)):
        return ""
    script = " ".join((program, *map(shlex.quote, arguments)))
    if len(script) > _SCRIPT_MAX or not script.isprintable():
        script = "…"
    return f"{'bash' if is_bash_builtin else 'sh'} -c {shlex.quote(script)}"


def _list_command(noun: str) -> str:
    """Return the command that lists objects; for execs, those of the sandbox that was named."""
    context = click.get_current_context(silent=True)
    sandbox = context.params.get("name") if context is not None and noun == "exec" else ""
    return f"{_LIST_COMMANDS[noun]} {sandbox}".rstrip()
