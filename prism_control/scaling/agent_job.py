"""The shell script of a job that runs an agent, for schedulers such as Slurm and Ray.

Clients of the API choose the options, but must not choose what runs, or which files it uses. A
client could let a sandbox write a program with the name of the agent, so the path of the agent is a
setting of the control node.
"""

import os
import shlex
from collections.abc import Mapping, Set
from typing import Any, Final

from prism_control.scaling.clouds.options import check_options

#: Flags of `prism-agent` that an option can set.
AGENT_FLAGS: Final = frozenset((
    "cpu", "disk", "dns-servers", "egress", "store-disk", "insecure", "label", "listen",
    "max-starts", "memory", "metrics", "runtime", "slots", "zone",
))  # fmt: skip
#: Environment variable with the path of the agent. Without it, the job searches PATH for
#: `prism-agent`.
_PROGRAM: Final = "AGENT_PROGRAM"
_SCRIPT: Final = """\
#!/bin/sh
export PATH="${{PATH:+$PATH:}}/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
export PATH="$PATH:/opt/prism/bin"
agent=
trap 'leaves=1; [ -z "$agent" ] || kill "$agent"' TERM
data=$(mktemp -d -- {template}) || exit
{files}
if [ -z "${{leaves-}}" ]; then
    {command} &
    agent=$!
    while kill -0 "$agent"; do
        # A signal ends `wait` early. It is lost if it comes before the new process runs the agent.
        if [ -z "${{leaves-}}" ]; then wait "$agent"; else kill "$agent"; sleep 1; fi
    done 2>/dev/null
fi
trap '' TERM
rm -f "$data"/*.pem
# Without its directory, nothing could find a sandbox that is left.
{program} --data-dir="$data" --purge && rm -rf "$data"
"""
#: Prints the address from which a machine connects to a control node. No packet is sent.
#: A name with addresses of both versions gives IPv4.
_OWN_ADDRESS: Final = """\
import socket, sys
found = socket.getaddrinfo(sys.argv[1].strip("[]"), 1, type=socket.SOCK_DGRAM)
family, kind, *_, target = min(found)
probe = socket.socket(family, kind)
probe.connect(target)
host = probe.getsockname()[0]
print(f"[{host}]" if ":" in host else host)"""


def read_options(given: Mapping[str, Any], own: Set[str]) -> dict[str, str]:
    """Return the options of a group, and refuse unknown ones.

    Args:
        given: The provider's input; see `scaling.provider`.
        own: The options of the provider itself.
    """
    options = {key.replace("_", "-"): value for key, value in given["options"].items()}
    check_options(options, sorted({*own, *AGENT_FLAGS, "directory"}), ())
    return options


def flags(options: Mapping[str, str], known: Set[str]) -> list[str]:
    """Return the options with these names as flags of a program."""
    return [
        f"--{key}={value}" if value else f"--{key}"
        for key, value in options.items()
        if key in known
    ]


def address_command(given: Mapping[str, Any]) -> str:
    """Return a shell command that prints the address of a machine, as control nodes see it."""
    return shlex.join(["python3", "-c", _OWN_ADDRESS, given["control"][0].rpartition(":")[0]])


def script(given: Mapping[str, Any], name: str, options: Mapping[str, str], host: str) -> str:
    """Return a script that runs an agent until SIGTERM, and then removes the agent's data.

    Whoever can read the script gets the certificate of the node.

    Args:
        given: The provider's input; see `scaling.provider`.
        name: The name of the node.
        options: From `read_options`.
        host: A shell expression for the address at which control nodes reach the machine.
    """
    tls = given.get("tls", {}).get(name, {})
    program = os.environ.get(_PROGRAM) or "prism-agent"
    fixed = [f"--name={name}", f"--control={','.join(given['control'])}", "--on-exit=delete"]
    command = [shlex.join([program, *fixed, *flags(options, AGENT_FLAGS)]), '--data-dir="$data"']
    if "listen" not in options:
        command.append(f'--listen="{host}:0"')
    if "metrics" not in options:
        command.append("--metrics=127.0.0.1:0")
    command += (f'--tls-{kind}="$data/{kind}.pem"' for kind in tls)
    files = (f'printf %s {shlex.quote(text)} >"$data/{kind}.pem"' for kind, text in tls.items())
    return _SCRIPT.format(
        template=shlex.quote(f"{options.get('directory', '/var/tmp')}/{name}.XXXXXX"),  # noqa: S108
        files="\n".join(("(umask 077", *files, ")")) if tls else "",
        command=" ".join(command),
        program=shlex.quote(program),
    )
