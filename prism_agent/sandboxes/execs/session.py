"""Shell sessions: each command has a new shell, which loads and saves a file.

The sandbox controls that file, so the agent never reads it.

A long-lived shell would end with `exit` or a timeout, and be lost with each fork, restore and lost
node. The agent passes the last exit status, because a killed shell cannot save it. A mark in the
file before each command would make each command change files, and wait for their second copy.

A session keeps the directory, variables, functions, aliases, options, umask, `$?`, jobs, and the
soft limits of `ulimit -c`, `-n`, `-s` and `-v`. It differs from one long-lived bash in these ways:

- After `exit`, SIGTERM, or a failure under `set -e` or `set -u`, the changes last, but `$@` and the
  options of `set`, except `posix`, are as in a new shell.
- After a timeout, SIGKILL, `exec PROGRAM`, or `exit` with an `EXIT` trap, only `$?` changes.
  Without a history, only the running agent knows that status, so a fork, a restore or a restart can
  show an earlier one. So can a full disk, or a command that overlaps.
- The output of a job belongs to the command that started it. For jobs of earlier commands, `wait
  PID` returns 127, `jobs` lists only those that run, and `wait -n`, `fg` and `bg` fail. A job loses
  its number soon after it ends, so a pid is safer than `%1`.
- `$!` of an earlier command works in the first 8 KiB of the command's text, before any
  here-document, backquote or nested quotes, and not as `${!}`.
- Traps, redirections, other ulimits, `hash`, `enable`, `complete`, `history` and `export SHELLOPTS`
  end with the command.
- `$$`, `$_`, `PIPESTATUS`, `SECONDS`, `RANDOM` and line numbers begin anew, and `set -x` prints one
  more `+`. `set`, `declare` and `type` show Prism's own names. A command that changes those with
  `__prism_` saves nothing.
- Commands that overlap do not wait. The first one that ends with a change is saved.
- If the session's directory was removed, the next command does not run, and the session returns to
  the default directory.
- A variable or function that cannot be saved is dropped, and standard error names it. All variables
  together can have a million characters. On a full disk, nothing is saved.
- Without bash, `sh` runs the commands. Functions, aliases, `$@` and jobs do not last, each failed
  command ends `set -e`, and `exit` in a function with local variables saves nothing. Commands that
  BusyBox runs without `exec` have the extra descriptor 10.
- In a virtual machine with systemd, `/run` is in memory, so sessions last as long as the memory.
"""

import asyncio
import contextlib
import hashlib
import posixpath
import re
import shlex
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.guest.files.base import FileAccess, Files
from prism_agent.network.proxy.trust import TRUST_DIRECTORY
from prism_agent.runtime.guest import Guest
from prism_agent.sandboxes.execs.context import ExecContext
from prism_agent.sandboxes.execs.variables import unusual_variables
from prism_contract.errors import InvalidArgumentError, NotFoundError, PrismError
from prism_contract.limits import KIB, MIB
from prism_contract.names import is_shell_name, validate_name
from prism_formats.archive.entry import END, Entry, Kind, encode

#: Has a directory for each user id. Diffs, submissions and images leave it out.
_DIRECTORY: Final = f"{TRUST_DIRECTORY}/sessions"
#: Half of what Linux passes to a new program.
_COMMAND_BYTES_MAX: Final = 1 * MIB
#: Characters in one environment variable. Each has up to 4 bytes, and Linux takes 128 KiB.
_PART_LENGTH: Final = 30 * KIB
#: A longer input, such as the names of thousands of variables, does not go into the script itself.
_INPUT_LENGTH_MAX: Final = 8 * KIB
#: Characters of all variables, and of all functions. Each command reads the whole state, so a huge
#: variable would slow down all later commands.
_STATE_LENGTH_MAX: Final = 1 * MIB
#: The time for writing an exit status. A guest can hinder that, and the next command waits for it.
_WRITE_S: Final = 10.0
#: Variables that `launch` or bash sets.
_DEFAULT_VARIABLES: Final = ("PATH", "HOME", "TERM", "SHELL", "HOSTNAME")
#: How much of a command is searched for `$!` or programs. The search blocks the event loop.
_SCAN_LENGTH_MAX: Final = 8 * KIB
#: A piece of shell code outside of double quotes, and one inside. No piece splits a `$!`.
_TOKEN: Final = re.compile(
    r"""\\.!?|\$\$!?|\$!|\$'(\\.|[^'\\])*+'|'[^']*'|(?<![^\s;&|(])#[^\n]*|<<<|(?!<<)[^'`]""", re.S
)
_QUOTED_TOKEN: Final = re.compile(r"""\\.!?|\$\$!?|\$!|(?!\$\([^)'"(<#]*+[^)])[^`]""", re.S)
#: In encodings such as GBK, a backslash can be the second byte of a character.
_ESCAPE: Final = r"(?<![^\0-\x7f])\\[^\n]|(?<=[ ])\\\n"
_VARIABLE: Final = r"\$(?:\w++|\{\w++\}|\?)"
#: A piece of a word whose expansion assigns nothing. `{NAME}>FILE` would.
_PIECE: Final = (
    rf"""[\w./+,:=@%^~*?!\[\]-]++|\{{\}}|{_ESCAPE}|{_VARIABLE}|'[^']*+'"""
    rf"""|"(?>(?:[^"$`\\]++|{_ESCAPE}|{_VARIABLE}|\$(?=["|\\]))*)["]"""
)
#: These groups are atomic, because `(...)*+` gives wrong results in Python 3.11.2.
_ARGUMENTS: Final = rf"(?>(?:\ (?:{_PIECE}|>&[12]|&>|[ >]|<(?!<))*)?)"
#: A plain command has only programs with simple arguments, in pipes and lists. Such as
#: `A=1 grep -r "a\|b" $HOME 2>&1 | head`. A step is one program, with the comments before it and
#: its here-document. Some variables change the options of bash, even if only a program gets them.
_PLAIN_STEP: Final = re.compile(
    rf"""(?>(?:[ \n]|\#.*)*)
    (?P<assignments>(?>(?:(?!POSIX|GLOB|BASH|(?i:ignoreeof))[A-Za-z]\w*=(?:{_PIECE})*\ +)*))
    (?P<program>[\w./][\w./+-]*+)(?P<arguments>{_ARGUMENTS})
    (?:&&|\|\|?|[;\n]|\Z
      |(?<=\ )<<\ ?(?P<quote>['"])?(?P<end>\w++)(?(quote)(?P=quote))(?P<more>{_ARGUMENTS})\n
       (?:(?(quote).*+|[^\n$`\\]*+)\n)*?(?P=end)(?:\n|\Z))""",
    re.ASCII | re.VERBOSE,
)
#: The keywords and builtins of bash that are no programs. Others, such as `echo`, change nothing,
#: and session.bash notices what `cd` has changed.
_SHELL_WORDS: Final = frozenset(
    """. alias bg bind break builtin caller case command compgen complete compopt continue coproc
    declare dirs disown do done elif else enable esac eval exec exit export fc fg fi for function
    getopts hash help history if in jobs kill let local logout mapfile popd printf pushd read
    readarray readonly return select set shift shopt source suspend test then time times trap type
    typeset ulimit umask unalias unset until wait while""".split()  # noqa: SIM905
)


def _read_script(name: str) -> str:
    """Return a script without its comments and its indentation, which each command would parse."""
    return re.sub(r"(?m)^ *(#.*\n)?", "", Path(__file__).with_name(name).read_text("utf-8"))


_SCRIPT: Final = _read_script("session.sh")
_SECRETS_SCRIPT: Final = _read_script("session_secrets.sh")
#: The parts that a shell parses only if it needs them, by the variables in which it gets them.
_LATER_SCRIPTS: Final = {
    "__prism_posix_script": _read_script("session_posix.sh"),
    "__prism_bash_script": _read_script("session.bash"),
    "__prism_saving_script": _read_script("session_saving.sh"),
    "__prism_bash_saving_script": _read_script("session_saving.bash"),
    "__prism_jobs_script": _read_script("session_jobs.bash"),
    "__prism_repairs_script": _read_script("session_repairs.bash"),
}
#: The functions and variables of the scripts, which are no part of the state.
_NAMES: Final = " ".join(
    sorted(
        {*re.findall(r"__prism_\w+", "".join((_SCRIPT, _SECRETS_SCRIPT, *_LATER_SCRIPTS.values())))}
    )
)
#: One line, so that errors have the line numbers of the command. Only the command has output, so
#: `set -x` and traps show nothing else. Before `&&`, a failure triggers neither `set -e` nor the
#: trap for ERR. With `builtin`, both still apply to the commands inside of `eval`.
_MAIN: Final = (
    '{ eval "$__prism_script" >/dev/null; if [ "$__prism_bash" ]; then __prism_begin && :; '
    'builtin eval "$__prism_text" 2>&9 9>&- && { __prism_value=; } >/dev/null; '
    'else __prism_begin && :; eval "$__prism_text" 2>&9 9>&-; fi; '
    '{ __prism_save "" "$@" && __prism_value=; } >/dev/null; } 9>&2 2>/dev/null'
)
#: The arguments are variables that dash drops, such as `a.b=1`. Bash passes them on to programs.
#: The supervisor skips this if it can start /bin/bash; see EXEC_TRY_BASH.
_CHOOSE_SHELL: Final = (
    'if [ $# != 0 ] && [ -x /usr/bin/env ]; then set -- /usr/bin/env -- "$@"; else set --; fi; '
    "for __shell in /bin/bash bash /bin/sh; do "
    'command -v $__shell >/dev/null && exec "$@" $__shell -c "$0" ${__shell##*/}; done'
)


def validate_session(start: sandbox_pb2.ExecStart) -> None:
    """Check the session and the command of a request. Raises an InvalidArgumentError."""
    if not start.session:
        text = "start.session: `command` needs the name of a session; without one, use `argv`"
        raise InvalidArgumentError(text, field="start.session")
    validate_name(start.session, "start.session")
    if start.argv or start.image_command:
        text = "start.argv: a session runs a text; use `command`, without argv or image_command"
        raise InvalidArgumentError(text, field="start.argv")
    if len(start.command.encode()) > _COMMAND_BYTES_MAX:
        text = f"start.command: more than {_COMMAND_BYTES_MAX} bytes; send data through stdin"
        raise InvalidArgumentError(text, field="start.command")


async def make_user_directory(
    open_files: Callable[[], contextlib.AbstractAsyncContextManager[Files]], uid: int
) -> None:
    """Create the directory for the sessions of a user other than root, who cannot do that.

    If the sandbox's files prevent it, the command still runs, and prints that it cannot save.
    """
    try:
        async with open_files() as files:
            with contextlib.suppress(NotFoundError):
                if (await files.describe(f"{_DIRECTORY}/{uid}", False)).user_id == uid:
                    return
            await files.make_directory(_DIRECTORY, True, 0o755)
        async with open_files() as files:  # only an archive can set the owner
            path = _DIRECTORY.encode()
            tree = await files.write_archive(path, b"", str(uid), keep_owners=False, as_edits=False)
            await tree.write(encode(Entry(b"%d" % uid, Kind.DIRECTORY, 0o700)) + END, False)
            await tree.finish()
    except PrismError as error:
        if error.origin == "cluster":
            raise


async def write_status(guest: Guest, session: str, user: str, status: int) -> None:
    """Write an exit status beside the file of a session, unless the sandbox prevents it.

    This has only the permissions of the session's user, who can put a link at that path.
    """
    path = f"{_DIRECTORY}/{session}:status"
    with contextlib.suppress(PrismError, OSError):  # includes TimeoutError
        files = guest.open_files(FileAccess(user))
        try:
            async with asyncio.timeout(_WRITE_S):
                await files.make_directory(_DIRECTORY, True, 0o755)
                await files.make_directory(posixpath.dirname(path), True, 0o700)
                file = await files.create(path)
                await file.write(b"%d\n" % status)
                await file.finish(0, None, {})
        finally:
            files.end()


def in_session(
    start: sandbox_pb2.ExecStart,
    context: ExecContext,
    secrets: Sequence[sandbox_pb2.SecretUse],
    last_status: int | None,
    directory: str = _DIRECTORY,
) -> sandbox_pb2.ExecStart:
    """Return the request for the shell that runs a command of a session.

    The text is passed in the environment. In an argument, `pkill -f server` would match it.

    Args:
        start: The request, with a session.
        context: The user and the environment.
        secrets: The secrets whose values must not be saved, the longest value first.
        last_status: The exit status of the session's last command, if the agent knows it. The file
            lacks the status of a command that was killed.
        directory: Where the sandbox keeps its sessions.
    """
    text = start.command.replace("\0", "")  # as bash does with its input
    code = f" {text}" if text.startswith("-") else text  # not an option of `eval`
    parts: dict[str, str] = {}
    inherited = (*_DEFAULT_VARIABLES, *context.environment, *context.options)
    reading, secret_names = _read_secrets(secrets)
    inputs = {
        "file": f"{directory}/{context.user.uid}/{start.session}",
        "inherited": _join_names((*inherited, *start.env)),
        "added": _join_names({*start.env}.difference(inherited)),
        "last_job_uses": _find_last_job_uses(code[:_SCAN_LENGTH_MAX]),
        "programs": "" if secrets else _find_programs(code),
        "own": _join_names(start.env),
        "cwd": _to_cd_argument(start.cwd, context.user.home),
        "status": "" if last_status is None else str(last_status),
        "length_max": str(_STATE_LENGTH_MAX),
        "names": " ".join((_NAMES, *secret_names)),
    }
    lines = [f"__prism_text={_pass_in_parts(code, parts)}"]
    for name, value in inputs.items():
        word = (
            _pass_in_parts(value, parts) if len(value) > _INPUT_LENGTH_MAX else shlex.quote(value)
        )
        lines.append(f"__prism_{name}={word}")
    lines.append(" ".join(("unset __prism_script", *parts)))
    unusual = unusual_variables({**context.environment, **start.env})
    changed = sandbox_pb2.ExecStart()
    changed.CopyFrom(start)
    changed.ClearField("cwd")
    changed.argv.extend(("/bin/sh", "-c", _CHOOSE_SHELL, _MAIN, *unusual))
    changed.listed_argv[:] = start.listed_argv or ("/bin/sh", "-c", text)
    changed.env.update(parts | {"__prism_script": "\n".join((*lines, reading, _SCRIPT))})
    changed.env.update(_LATER_SCRIPTS)
    return changed


def _pass_in_parts(text: str, parts: dict[str, str]) -> str:
    """Add variables with the parts of a text to `parts`, and return the word that joins them."""
    word = ""
    for offset in range(0, len(text), _PART_LENGTH):
        name = f"__prism_{len(parts)}"
        parts[name] = text[offset : offset + _PART_LENGTH]
        word += f"${name}"
    return word


def _find_programs(code: str) -> str:
    """Return the programs and variables of a plain command, which rarely needs saving; else ""."""
    if len(code) > _SCAN_LENGTH_MAX:
        return ""
    code = code.rstrip(" \n")
    programs = set[str]()
    assignments = arguments = ""
    offset = 0
    while offset < len(code):
        if not (step := _PLAIN_STEP.match(code, offset)) or step["program"] in _SHELL_WORDS:
            return ""
        programs.add(step["program"])
        assignments += step["assignments"]
        arguments += step["arguments"] + (step["more"] or "")
        offset = step.end()
    assigned = re.findall(r"\b(\w++)=", assignments, re.ASCII)
    expanded = re.findall(r"\$\{?(\w+)", assignments + arguments, re.ASCII)
    return " ".join({*programs, *assigned, *expanded})


def _find_last_job_uses(code: str) -> str:
    """Return "yes" or "no" for each `$!`: whether a shell expands it.

    The list ends where only a full parser could tell, such as at a here-document.
    """
    if "$!" not in code:
        return ""
    uses: list[str] = []
    offset = 0
    is_quoted = False
    while token := (_QUOTED_TOKEN if is_quoted else _TOKEN).match(code, offset):
        offset = token.end()
        if token[0] == '"':
            is_quoted = not is_quoted
        uses += ["yes"] if token[0] == "$!" else ["no"] * token[0].count("$!")
    return " ".join(uses)


def _to_cd_argument(cwd: str, home: str) -> str:
    """Return a directory in a form for which `cd` uses neither CDPATH nor OLDPWD."""
    if cwd == "~" or cwd.startswith("~/"):
        return posixpath.join(home, cwd[1:].lstrip("/"))
    return posixpath.join(".", cwd) if cwd else ""


def _join_names(names: Iterable[str]) -> str:
    """Return the names that a shell can have as variables. An image can set any name."""
    return " ".join(sorted({it for it in names if is_shell_name(it)} - {"PWD"}))


def _read_secrets(secrets: Sequence[sandbox_pb2.SecretUse]) -> tuple[str, list[str]]:
    """Return the code that defines `__prism_secrets`, and the variables that it sets."""
    copies = dict[str, str]()
    calls = [":"]
    for use in secrets:
        key = hashlib.blake2b((use.env or use.path).encode(), digest_size=3).hexdigest()
        if use.env:  # the command can unset it
            copies[f"__prism_secret_{key}"] = use.env
            calls.append(f'__prism_secret "$1" {key} "$__prism_secret_{key}"')
        if use.path:
            calls.append(f"__prism_read {shlex.quote(use.path)}")
            calls.append(f'__prism_secret "$1" {key} "$__prism_value"')
    code = "".join(f"{copy}=${name}\n" for copy, name in copies.items())
    if secrets:
        code += _SECRETS_SCRIPT
    return f"{code}__prism_secrets() {{ {'; '.join(calls)}; }}", [*copies]
