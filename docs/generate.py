"""Writes the reference from the product's own tables: `make docs`.

docs/cli.md and docs/configuration.md come wholly from the commands. Other pages begin with their
own text, and a comment marks where their generated part begins. Marked numbers are updated on all
pages. `tests/unit/test_docs.py` fails when a page is out of date.
"""

import re
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from typing import Final

import click

from docs.generators.api import call_entries, message_entries
from docs.generators.numbers import update_numbers
from docs.generators.options import option_entries
from prism_agent.main import command as agent_command
from prism_agent.runtime.registry import RUNTIMES, VARIANTS, names_with_programs
from prism_cli.app import app
from prism_contract.reasons import REASONS
from prism_control.main import command as control_command
from prism_daemon_base.capabilities import FEATURES
from prism_daemon_base.settings import ENV_PREFIX
from prism_gateway.main import command as gateway_command

DOCS: Final = Path(__file__).parent
_NOTE: Final = "<!-- Written by `make docs` from the commands. Do not edit by hand. -->"
_TABLE_NOTE: Final = "<!-- `make docs` writes this table from what the runtimes declare. -->\n\n"
_REASONS_NOTE: Final = "<!-- `make docs` writes this table from prism_contract/reasons.py. -->\n\n"
_OPTIONS_NOTE: Final = "<!-- `make docs` writes the rest from the table of options. -->\n\n"
_CALLS_NOTE: Final = "<!-- `make docs` writes the rest from the services of the protos. -->\n\n"
_MESSAGES_NOTE: Final = "<!-- `make docs` writes the rest from the messages of the protos. -->\n\n"
_CLI_INTRO: Final = """\
# CLI reference

`prismctl` is the command line of Prism. This page lists every command with its options and examples,
as `prismctl COMMAND --help` shows them. [Options of a sandbox](options.md) has the same options
with their names in the SDK and in files.

Exit status: 0 success, 1 failure, 2 wrong usage or a wrong value.
`run`, `exec`, `shell` and `attach` are like `docker run`:

| exit status | meaning |
|---|---|
| 125 | Prism failed, or the options are wrong |
| 126 | the command cannot be run |
| 127 | there is no such command, or no such working directory |
| 128 + N | signal N has ended the command |
| any other | that of the command |

Results go to standard output, everything else to standard error. `-o json` and `-o yaml` work with every
command, except where standard output has other data: that of a command in a sandbox, an archive, a script or
a protocol.

The commands for sandboxes that people need all day have a short form: `prismctl exec` is the same as
`prismctl sandbox exec`.
"""
_CONFIGURATION_INTRO: Final = """\
# Configuration reference

`prismd`, `prism-agent` and `prism-gateway` read each setting from four places. The first one that has a value wins:

1. the flag, such as `--data-dir=/var/lib/prism`;
2. the environment variable, such as `PRISM_DATA_DIR`;
3. the TOML file named by `--config`, with the flag's name as key: `data-dir = "/var/lib/prism"`;
4. the default.

Some variables, such as `PRISM_API`, have another meaning for another daemon or for `prismctl`. So do not
start a daemon in a shell where variables are set for another program. [Operations](operations/README.md) shows the flags of common setups.
"""
_CLIENT_CONFIGURATION: Final = """\
## `prismctl`

`prismctl` and the client library take the address of the cluster from the first of these that has one:

1. the option `--api`;
2. the environment variable `PRISM_API`;
3. the file `~/.config/prism/context.toml`, or `$XDG_CONFIG_HOME/prism/context.toml` if that variable is set;
4. the default, `127.0.0.1:8008`.

| environment | key in `context.toml` | meaning |
|---|---|---|
| `PRISM_API` | `api` | control nodes to try in turn: `HOST:PORT[,HOST:PORT…]` |
| `PRISM_TOKEN` | none | the token; by default the one that `prismctl login` has stored for these addresses, or else that of a control node of this machine |
| `PRISM_PROJECT` | `project` | the project of all calls; by default that of the token |
| `PRISM_ON_NODE_LOSS` | none | `restore` or `lost`: the [default](histories.md#turn-it-on) of the option `on_node_loss`; by default that of the project |
| `PRISM_REPEAT_WITH_NETWORK` | none | `1` sets the option `repeat_with_network` of new sandboxes |
| `PRISM_HISTORY` | none | the option `history` of new sandboxes, such as `7d`; 0 records nothing; by default that of the project |
| `PRISM_GATEWAY` | `gateway` | URL of the gateway, for the URLs of ports; `http://localhost:8080` by default. Add `/ports` if it has no wildcard DNS entry |
| `PRISM_TLS_CA` | `tls-ca` | PEM file with the only certificate authorities to trust; by default the one that the token names |

A `context.toml` that is invalid, or has an unknown key, is an error, even if options and variables give all settings.

## `prismctl up`

In a checkout, `make up` installs Prism and then runs this command.

| environment | default | meaning |
|---|---|---|
| `PRISM_AGENTS` | 2, or as before | number of nodes (`prism-agent` processes) on this machine |
| `PRISM_AUTOSCALE` | 0 | 1: the cluster starts up to six more nodes when it needs them ([Node groups](operations/node-groups.md)) |
| `PRISM_EGRESS` | 0, or as before | 1: sandboxes can get access to other machines (`--allow`, `--allow-dns`); needs `iproute2` and `nftables` |
| `PRISM_PORT_BASE` | none | lowest port B: Raft uses B, the API B+10, nodes B+20, metrics B+30 and B+40, the gateway B+50 |
| `PRISM_REGISTRIES` | a file of Prism | the [registries](operations/storage.md#private-registries) on private addresses that nodes may use; the default has `localhost:5000` |
| `PRISM_RUN_DIR` | `~/.local/state/prism-cluster`; in a checkout outside of `/usr`, `.run` | directory of the cluster's data and logs; another one allows a second cluster |
| `PRISM_VM` | `off`, or as before | `kvm` or `emulation`: the nodes also offer [virtual machines](sandboxes/runtimes.md#virtual-machines); needs root |
| `PYTHON` | `/usr/bin/python3` | the Python (3.11 or newer) from which `make up` creates `.venv` |

The daemons also get their own variables from the tables above, as in `PRISM_EGRESS=1 PRISM_PRIVATE_MODELS=10.0.0.0/24 prismctl up`.

- `up` restarts the daemons whose variables have changed, and remembers the values. An empty value removes a variable.
- It ignores, with a warning, the variables for what it decides itself: names, addresses, data directories, TLS, tokens, and how daemons
  start and stop.
- `PRISM_API`, `PRISM_TOKEN` and `PRISM_TLS_CA` are settings of `prismctl`, so no daemon gets them.
- The gateway also gets `PRISM_HISTORY`, `PRISM_ON_NODE_LOSS` and `PRISM_REPEAT_WITH_NETWORK`, for the sandboxes that it creates.
- The nodes of `PRISM_AUTOSCALE` take their settings from the options of their node group.

## Text files

Save settings, spec files, Dockerfiles, secrets, tokens and keys as UTF-8. A byte order mark is dropped, and lines can end with LF or CRLF.
Prism guesses no other encoding, such as the UTF-16 that `>` writes in PowerShell 5. The error names the file and the line:

```text
context.toml: line 1: is UTF-16, not UTF-8 text; save it as UTF-8
```

| file | difference |
|---|---|
| Dockerfile, list of `image warm`, PEM file | Comments can have any encoding. |
| `.dockerignore` | File names can have any encoding. |
| secret | Line ends within the value stay as they are. |
| files for `cp`, `COPY` and data sets; a build's secret that is mounted as a file; `--secret-file` | They are bytes, which Prism does not decode. |
| script in a sandbox | Linux needs LF, and no byte order mark. If the script is the command, the error names the cause. If a shell command begins with the script's path, a warning names CRLF. Otherwise the shell may say only `not found`. |
"""


def cli_page() -> str:
    """Return the text of docs/cli.md."""
    by_command: dict[click.Command, tuple[str, ...]] = {}
    for path, command in walk(app, ()):
        by_command.setdefault(command, path)  # the first one is the short form
    commands = [(path, command) for command, path in by_command.items()]
    lines = [_NOTE, _CLI_INTRO, "| command | what it does |", "|---|---|"]
    for path, command in commands:
        anchor = "-".join(("prismctl", *path))
        lines.append(f"| [`{' '.join(path)}`](#{anchor}) | {_summary(command)} |")
    lines += ["", "## Options of every command", ""]
    lines += _option_table([each for each in commands[0][1].params if _is_global(each)])
    for path, command in commands:
        text, examples = _split_help(command.help or "")
        usage = " ".join(["prismctl", *path, *_usage(command)])
        lines += ["", f"## `prismctl {' '.join(path)}`", "", text, "", "```", usage, "```"]
        own = [each for each in command.params if not _is_global(each)]
        if table := _option_table(own):
            lines += ["", *table]
        lines += ["", "```", *examples, "```"]
    return "\n".join(lines) + "\n"


def configuration_page() -> str:
    """Return the text of docs/configuration.md."""
    lines = [_NOTE, _CONFIGURATION_INTRO]
    for command in (control_command, agent_command, gateway_command):
        lines += [f"## `{command.name}`", "", "| flag | environment | default | meaning |"]
        lines.append("|---|---|---|---|")
        for option in command.params:
            if not isinstance(option, click.Option) or option.hidden or option.name == "version":
                continue
            flag = max(option.opts, key=len)
            variable = f"`{ENV_PREFIX}_{option.name}`".upper()
            if option.name == "config":
                variable = ""
            text, default = _default(option)
            lines.append(f"| `{flag}` | {variable} | {default} | {_cell(text)} |")
        lines.append("")
    return "\n".join([*lines, _CLIENT_CONFIGURATION])


def walk(
    command: click.Command, path: tuple[str, ...]
) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield each command that does something, with the words that call it."""
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if (each := command.get_command(context, name)) is not None:
                yield from walk(each, (*path, name))
    else:
        yield path, command


def _is_global(parameter: click.Parameter) -> bool:
    return str(parameter.name).startswith("global_")


def _summary(command: click.Command) -> str:
    text, _ = _split_help(command.help or "")
    return _cell(text.split("\n\n")[0].removesuffix("."))


def _split_help(text: str) -> tuple[str, list[str]]:
    """Split a command's help into its description and its example lines."""
    description, _, examples = text.partition("\b\nExamples:\n")
    return description.strip(), [line.strip() for line in examples.splitlines() if line.strip()]


def _usage(command: click.Command) -> list[str]:
    context = click.Context(command)
    return command.collect_usage_pieces(context)


def _option_table(parameters: list[click.Parameter]) -> list[str]:
    """Return a table of options; nothing if there are none."""
    rows = []
    for option in parameters:
        if not isinstance(option, click.Option) or option.hidden:
            continue
        metavar = "" if option.is_flag else f" {_metavar(option)}"
        names = ", ".join(option.opts + option.secondary_opts)
        text, default = _default(option)
        meaning = _cell(text) + (f" Default: {default}." if default else "")
        rows.append(f"| `{_cell(names + metavar)}` | {meaning} |")
    return ["| option | meaning |", "|---|---|", *rows] if rows else []


def _metavar(option: click.Option) -> str:
    if isinstance(option.type, click.IntRange):
        return "N"
    return option.make_metavar(click.Context(click.Command("")))


def _default(option: click.Option) -> tuple[str, str]:
    """Return an option's help without the default that it mentions, and that default."""
    text = " ".join((option.help or "").split())
    if found := re.search(r"\s*[\[(]default: (.*)[\])]\.?$", text):
        return text[: found.start()], found[1]
    if not option.show_default or option.default in (None, "", ()):
        return text, ""
    if option.is_flag:  # for a pair such as --wait/--no-wait, the one that applies by default
        names = option.opts if option.default else option.secondary_opts
        return text, f"`{names[0]}`" if option.secondary_opts else ""
    value = str(option.default.value if isinstance(option.default, Enum) else option.default)
    return text, f"`{value.lower() if option.type is click.BOOL else value}`"


def _runtimes_table() -> str:
    """Return the table of what each runtime can do."""
    kinds = {f"`{kind.name}`": kind for kind in RUNTIMES if kind.name in names_with_programs()}
    kinds |= VARIANTS
    rows = [["", "capability", *kinds], ["---"] * (2 + len(kinds))]
    for capability, feature in FEATURES.items():
        rows.append([feature, f"`{capability.value}`"])
        for kind in kinds.values():
            answer = "yes" if capability in kind.capabilities else "no"
            note = kind.notes.get(capability)
            rows[-1].append(f"{answer}: {note}" if note else answer)
    return "".join(f"| {' | '.join(map(_cell, row))} |\n" for row in rows)


def _reasons_table() -> str:
    lines = ["| reason | origin | status | retry |", "|---|---|---|---|"]
    for reason, row in sorted(REASONS.items()):
        others = sorted(each.removeprefix("or_") for each in row.traits if each.startswith("or_"))
        origin = row.origin + (f" (or {', or '.join(others)})" if others else "")
        status = f"`{row.status}`" if row.status else ""
        lines.append(f"| `{reason}` | {origin} | {status} | {row.retry or ''} |")
    return "\n".join(lines) + "\n"


def _cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


def current_pages() -> dict[Path, str]:
    """Return the text that each page of the repository must have."""
    files = (*DOCS.parent.glob("*.md"), *DOCS.rglob("*.md"))
    pages = {file: update_numbers(file.read_text(encoding="utf-8")) for file in files}
    pages[DOCS / "cli.md"] = cli_page()
    pages[DOCS / "configuration.md"] = configuration_page()
    endings = {
        _OPTIONS_NOTE: option_entries(dict(walk(app, ()))["sandbox", "create"]),
        _REASONS_NOTE: _reasons_table(),
        _CALLS_NOTE: call_entries(),
        _MESSAGES_NOTE: message_entries(),
    }
    for note, ending in endings.items():
        file = _find_page(pages, note)
        pages[file] = pages[file].partition(note)[0] + note + ending
    file = _find_page(pages, _TABLE_NOTE)
    before, _, rest = pages[file].partition(_TABLE_NOTE)
    _, _, after = rest.partition("\n\n")
    pages[file] = f"{before}{_TABLE_NOTE}{_runtimes_table()}\n{after}"
    return pages


def _find_page(pages: dict[Path, str], note: str) -> Path:
    files = [file for file, text in pages.items() if note in text]
    if len(files) != 1:
        raise SystemExit(f"docs: {len(files)} pages have {note.strip()}, but one must have it")
    return files[0]


def main() -> None:
    for file, text in current_pages().items():
        if not file.exists() or file.read_text(encoding="utf-8") != text:
            file.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
