"""Runs agents as jobs of Ray. Each node is a job with the same name.

Options: `cpus`, `memory`, `gpus` and `resources`, a JSON object, which Ray keeps for the job;
`directory`, where jobs create their data and remove it at the end (`/var/tmp`); and flags of
`prism-agent`. Others are refused. The address of Ray is a setting of the control node: clients of
the API must not choose where it connects to.

This uses Ray's HTTP API for jobs. Ray's Python package would have to be installed on the control
nodes, in exactly the version of the cluster.
"""

import base64
import json
import os
import re
import sys
from collections.abc import Mapping
from typing import Any, Final

import httpx2

from prism_contract.errors import InvalidArgumentError
from prism_contract.quantities import parse_bytes
from prism_control.scaling import agent_job

_ADDRESS: Final = "RAY_API_SERVER_ADDRESS"
_TOKEN: Final = "RAY_AUTH_TOKEN"  # noqa: S105
#: Timeout of each request to the API of Ray.
_TIMEOUT_S: Final = 30
#: For each option: the parameter with which Ray reserves that resource for a job.
_RESOURCES: Final = {
    "cpus": "entrypoint_num_cpus",
    "gpus": "entrypoint_num_gpus",
    "memory": "entrypoint_memory",
    "resources": "entrypoint_resources",
}
#: The agent deletes its sandboxes in 30 s.
_GRACE_PERIOD_S: Final = 120
#: If a machine leaves Ray, Ray kills the process group of the job. So the script has its own
#: process group, and gets SIGTERM when this shell ends. Other users of the machine can see this
#: command, but not the variable with the script.
_ENTRYPOINT: Final = """\
trap 'kill $! || exit' TERM
setsid setpriv --pdeathsig TERM sh -c \
'[ "$PPID" != "$0" ] || eval "$(echo "$AGENT_JOB" | base64 -d)"' $$ &
while kill -0 $!; do wait $!; done 2>/dev/null
"""


def _call(method: str, path: str = "", body: object = None) -> Any:
    """Call the API for jobs, and return the answer."""
    address = os.environ.get(_ADDRESS, "")
    if not address.startswith(("http://", "https://")):
        raise SystemExit(
            f"set {_ADDRESS} in /etc/prism/prismd.env to the address of Ray's dashboard, such as "
            "http://ray-head:8265"
        )
    token = os.environ.get(_TOKEN)
    try:
        answer = httpx2.request(
            method,
            f"{address.rstrip('/')}/api/jobs/{path}",
            json=body,
            headers={"Authorization": f"Bearer {token}"} if token else {},
            timeout=_TIMEOUT_S,
            follow_redirects=True,
        )
        if answer.is_success:
            return answer.json()
    except (httpx2.HTTPError, httpx2.InvalidURL, ValueError) as error:
        raise SystemExit(f"Ray does not answer at {address}: {error}") from None
    if answer.status_code in (401, 403):
        raise SystemExit(
            f"Ray does not accept {_TOKEN} of this control node: set it to what "
            "`ray get-auth-token` prints, or remove it if Ray has no tokens"
        )
    # Most answers are the stack traces of several processes.
    text = answer.text or answer.reason_phrase
    reasons = re.findall(r"^\w+Error: (.+)", text, re.MULTILINE) or [text]
    raise SystemExit(f"Ray refused the job: {reasons[-1]}")


def _group_metadata(given: Mapping[str, Any]) -> dict[str, str]:
    return {"prism-cluster": given["cluster"], "prism-group": given["group"]}


def _jobs(given: Mapping[str, Any]) -> dict[str, bool]:
    """Return the jobs of a group by name, and whether each one waits or runs."""
    tags = _group_metadata(given).items()
    return {
        job["submission_id"]: job["status"] in ("PENDING", "RUNNING")
        for job in _call("GET")
        if job["submission_id"] and tags <= (job["metadata"] or {}).items()
    }


def _resources(options: Mapping[str, str]) -> dict[str, Any]:
    """Return the resources that Ray reserves for each job."""
    if "cpus" not in options:
        # Ray runs a job that requests no resources on its head node.
        raise SystemExit("the option `cpus` is missing: how many CPUs each node gets from Ray")
    resources = {}
    for key, parameter in _RESOURCES.items():
        if key in options:
            text = options[key]
            try:
                resources[parameter] = parse_bytes(text) if key == "memory" else json.loads(text)
            except (ValueError, InvalidArgumentError):
                raise SystemExit(f"the option `{key}` is not valid: {text}") from None
    return resources


def _start(given: Mapping[str, Any]) -> None:
    options = agent_job.read_options(given, _RESOURCES.keys())
    resources = _resources(options)
    options.setdefault("cpu", options["cpus"])
    host = f"$({agent_job.address_command(given)})"
    jobs = _jobs(given)
    for name, exists in jobs.items():
        if not exists:
            # Ray would keep the ended job forever, and refuse a new job with this name.
            _call("DELETE", name)
    for name in given["names"]:
        if jobs.get(name):
            continue
        script = agent_job.script(given, name, options, host)
        variables = {
            "AGENT_JOB": base64.b64encode(script.encode()).decode(),
            "RAY_JOB_STOP_WAIT_TIME_S": str(_GRACE_PERIOD_S),
            # With Ray's niceness of 15, the agent and all its sandboxes would get a thirtieth of
            # the CPU time of one ordinary process.
            "RAY_worker_niceness": "0",
        }
        job = {
            "submission_id": name,
            "entrypoint": _ENTRYPOINT,
            "runtime_env": {"env_vars": variables},
            "metadata": _group_metadata(given),
            **resources,
        }
        _call("POST", body=job)


def _stop(given: Mapping[str, Any]) -> None:
    jobs = _jobs(given)
    for name in given["names"]:
        if jobs.get(name):
            _call("POST", f"{name}/stop")


def main() -> None:
    """Carry out a command of `prism_control.scaling.provider`."""
    given = json.load(sys.stdin)
    if sys.argv[1] == "list":
        print(*(name for name, exists in _jobs(given).items() if exists), sep="\n")
    else:
        (_start if sys.argv[1] == "start" else _stop)(given)


if __name__ == "__main__":
    main()
