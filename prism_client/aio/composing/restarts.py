"""The restart policy of a service. It is a loop in the sandbox, so it needs no client."""

from collections.abc import Sequence
from typing import Final

from prism_client.containers.commands import RestartPolicy
from prism_contract.names import is_shell_name

#: A stop sends SIGTERM to all processes. The shell runs its trap after the command has ended.
#: The prefix keeps the variables of the loop apart from those of the service.
_SCRIPT: Final = """\
trap 'prism_left=0' TERM HUP INT
prism_always=$1 prism_left=$2
shift 2
command -v "$1" >/dev/null || exec "$@"
while :; do
    (exec "$@")
    prism_status=$?
    [ "$prism_status$prism_always" != 00 ] && [ "$prism_left" != 0 ] || exit $prism_status
    sleep 1
    [ "$prism_left" != 0 ] || exit $prism_status
    prism_left=$((prism_left - 1))
done"""


def with_restarts(argv: Sequence[str], restart: RestartPolicy, env: Sequence[str]) -> list[str]:
    """Return a command that runs `argv` as often as a policy says.

    `env` has its variables, as NAME=VALUE. Some shells drop those with names such as `a.b`.
    """
    unusual = [each for each in env if not is_shell_name(each.partition("=")[0])]
    command = ["env", "--", *unusual, *argv] if unusual else argv
    restarts_max = -1 if restart.restarts_max is None else restart.restarts_max
    policy = [str(int(restart.is_always)), str(restarts_max)]
    return ["sh", "-c", _SCRIPT, "sh", *policy, *command]
