"""Which environment variables of the daemons `prismctl up` passes on, and which it ignores.

The names are listed here, because importing the daemons would slow `prismctl` down. A test compares
the lists with the flags of the daemons.
"""

import json
import os
import sys
from collections.abc import Mapping
from typing import Final, cast

from prism_cli.local.cluster import RUN


def _names(text: str) -> frozenset[str]:
    return frozenset(f"PRISM_{it}" for it in text.split())


#: The variables that each program gets.
PASSED: Final = {
    "prismd": _names(
        "API_WORKERS ARCHIVE_DELAY AUDIT_LOG AUDIT_READS BATCHING_ENABLED BATCH_INTERVAL_MS "
        "BATCH_THRESHOLD CLEANUP_DELAY COPIES COST_MAX CREATE_QUEUE_SIZE DELETE_QUEUE_SIZE "
        "LOGIN_CONFIG LOG_FORMAT LOG_LEVEL PROVIDERS REGION_API TRACES ZONE"
    ),
    "prism-agent": _names(
        "AUDIT_LOG AUDIT_READS CDI_SPEC_DIR CPU DISK DNS_SERVERS LABEL LOG_FORMAT LOG_LEVEL "
        "MAX_STARTS MEMORY NETWORK_VOLUMES OBJECT_STORE PRIVATE_MODELS REGISTRY_AUTH RUNTIME SLOTS "
        "STORE_DISK TRACES VM_KERNEL ZONE ZRAM"
    ),
    "prism-gateway": _names(
        "CONNECTIONS_MAX DOMAIN E2B_BUILDS E2B_HISTORY E2B_IMAGE E2B_IMAGE_KEY E2B_INTERNET "
        "E2B_MODEL HISTORY LOG_FORMAT LOG_LEVEL ON_NODE_LOSS PORT_IDLE_TIMEOUT REPEAT_WITH_NETWORK "
        "RUN_CODE_LANGUAGES RUN_CODE_WAIT SECRET_FILE TRACES"
    ),
}
#: The variables that `up` ignores with a warning, by the reason. An error would be too much: they
#: can be meant for another cluster, and the container image sets PRISM_DATA_DIR.
IGNORED: Final = {
    "it chooses the addresses itself, from PRISM_PORT_BASE": _names(
        "ADVERTISE CONTROL DIRECT_PORT JOIN LISTEN METRICS RAFT"
    ),
    "it keeps all files in PRISM_RUN_DIR": _names("DATA_DIR LOG_FILE SECRETS_KEY"),
    "it takes the accelerator from PRISM_VM": _names("VM_ACCELERATOR"),
    "only this machine reaches its cluster, which has no TLS and makes its own tokens": _names(
        "INSECURE JOIN_SECRET JOIN_TOKEN JOIN_TOKEN_FILE OPERATOR_TOKEN_FILE TLS_CA_KEY TLS_CERT "
        "TLS_KEY WAIT_FOR_TOKEN"
    ),
    "it configures, starts and stops each daemon itself": _names(
        "AGENT AGENT_FLAGS BOOTSTRAP BOOTSTRAP_EXPECT CONFIG NAME ON_EXIT PROBE PURGE STARTED_BY "
        "STOP TAKE_OVER"
    ),
}
#: These name files, and the daemons run in another working directory.
PATHS: Final = _names(
    "AUDIT_LOG CDI_SPEC_DIR LOGIN_CONFIG NETWORK_VOLUMES PROVIDERS REGISTRY_AUTH "
    "RUN_CODE_LANGUAGES SECRET_FILE VM_KERNEL"
)


def read_variables(before: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for the daemons: those that are set, and else those of the last `up`.

    An empty value removes a variable. Prints a warning for those that no daemon can get.
    """
    for reason, names in IGNORED.items():
        if found := sorted(it for it in names if os.environ.get(it)):
            print(f"warning: `up` ignores {', '.join(found)}, because {reason}", file=sys.stderr)
    variables = dict(before)
    for name in frozenset[str]().union(*PASSED.values()) & os.environ.keys():
        variables[name] = _with_absolute_paths(name, os.environ[name])
    return {name: value for name, value in sorted(variables.items()) if value}


def load_variables(name: str) -> dict[str, str]:
    """Return the variables with which a daemon was started, or those of the last "up"."""
    try:
        return cast("dict[str, str]", json.loads((RUN / f"{name}.variables").read_text()))
    except FileNotFoundError:
        return {}


def store_variables(name: str, variables: Mapping[str, str]) -> None:
    """Save variables for `load_variables`. The file is private, as a URL can have a password."""
    if variables == load_variables(name):
        return
    new = RUN / "variables.new"
    new.touch(mode=0o600)
    with new.open("w") as file:
        json.dump(dict(variables), file)
        file.flush()
        os.fsync(file.fileno())
    new.replace(RUN / f"{name}.variables")


def _with_absolute_paths(name: str, value: str) -> str:
    if name not in PATHS or value in ("", "-"):
        return value
    paths = value.split() if name == "PRISM_CDI_SPEC_DIR" else [value]
    return " ".join(map(os.path.abspath, paths))


def variables_of(program: str, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that a program gets."""
    return {name: value for name, value in variables.items() if name in PASSED[program]}
