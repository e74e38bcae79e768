"""Applies the commands for secrets and for the credentials of image registries to the tables.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from prism_contract.names import DEFAULT_PROJECT
from prism_control.state.commands import RemoveRegistryLogin, SetRegistryLogin
from prism_control.state.model import SandboxState
from prism_control.state.project_handlers import no_project
from prism_control.state.results import Applied, RefusalKind, Refused
from prism_control.state.secrets import (
    EXPLICIT_ACCESS_VERSION,
    PutSecret,
    ReencryptSecret,
    RemoveSecret,
)
from prism_control.state.specs import Spec, plain_name
from prism_control.state.tables import Tables

#: Maximum number of secrets of one project. Each takes up to 43 KiB of memory on each control node.
SECRETS_MAX: Final = 100
#: All credentials of the cluster together must fit into one message to an agent.
LOGINS_MAX: Final = 64
#: The limit for one project. It is lower because there can be many projects.
PROJECT_LOGINS_MAX: Final = 16


def put(tables: Tables, command: PutSecret) -> Applied | Refused:
    """Store a secret. Does nothing if an identical secret exists."""
    secret = command.secret
    project = secret.name.rpartition("/")[0]
    if project not in tables.project_indexes:
        return no_project(project)
    known = tables.secrets.get(secret.name)
    if known is not None and replace(known, update_ms=0) == secret:
        return Applied()
    if known is not None and known.value and not command.replace:
        difference = "another value"
        if known.value == secret.value:
            difference = "another header" if known.hosts == secret.hosts else "other hosts"
        return Refused(
            RefusalKind.ALREADY_EXISTS,
            f"name: there is already a secret {plain_name(secret.name)!r}, with {difference}",
            "name",
            resource="secret",
        )
    if known is not None and known.hosts != secret.hosts:
        if command.keeps_hosts:
            return Refused(
                RefusalKind.WRONG_STATE,
                f"hosts: the hosts of secret {plain_name(secret.name)!r} have just changed: "
                "try again",
                "hosts",
            )
        user_name = _first_user(tables, secret.name)
        if user_name:
            return Refused(
                RefusalKind.WRONG_STATE,
                f"hosts: sandbox {user_name} uses secret {plain_name(secret.name)!r}, so its hosts "
                "cannot change: delete the sandboxes that use it first, or create another secret",
                "hosts",
            )
    count = sum(
        name.rpartition("/")[0] == project and not name.startswith("/") for name in tables.secrets
    )
    if known is None and count >= SECRETS_MAX and not secret.name.startswith("/"):
        return Refused(
            RefusalKind.INVALID,
            f"name: the project has {SECRETS_MAX} secrets, which is the maximum: remove some first",
            "name",
        )
    tables.put_secret(replace(secret, update_ms=tables.now_ms))
    return Applied()


def remove(tables: Tables, command: RemoveSecret) -> Applied | Refused:
    """Remove a secret, if there is one with this name."""
    if command.name not in tables.secrets:
        return Applied()
    user_name = _first_user(tables, command.name)
    if user_name:
        return Refused(
            RefusalKind.WRONG_STATE,
            f"secret {plain_name(command.name)!r} is used by sandbox {user_name}: delete the "
            "sandboxes that use it first, or replace its value",
            "name",
        )
    tables.drop_secret(command.name)
    return Applied()


def set_login(tables: Tables, command: SetRegistryLogin) -> Applied | Refused:
    """Store the credentials for a registry, or replace them."""
    login = command.login
    is_default = (
        login.project == DEFAULT_PROJECT and tables.command_version >= EXPLICIT_ACCESS_VERSION
    )
    if login.project not in tables.project_indexes and not is_default:
        return no_project(login.project)
    known = tables.registry_logins.get((login.project, login.registry))
    maximum = PROJECT_LOGINS_MAX if login.project else LOGINS_MAX
    if (
        known is None
        and sum(each == login.project for each, _ in tables.registry_logins) >= maximum
    ):
        return Refused(
            RefusalKind.INVALID,
            f"registry: there are credentials for {maximum} registries, which is the maximum: "
            "remove some first",
            "registry",
        )
    if known is None or replace(known, create_ms=login.create_ms) != login:
        tables.put_registry_login(replace(login, create_ms=tables.now_ms))
    return Applied()


def remove_login(tables: Tables, command: RemoveRegistryLogin) -> Applied:
    """Remove the credentials for a registry, if there are any."""
    if (command.project, command.registry) in tables.registry_logins:
        tables.drop_registry_login(command.project, command.registry)
    return Applied()


def reencrypt(tables: Tables, command: ReencryptSecret) -> Applied:
    """Store a secret or the password of a login with another encryption."""
    if command.registry:
        login = tables.registry_logins.get((command.name, command.registry))
        if login is not None and login.create_ms == command.update_ms:
            tables.put_registry_login(replace(login, password=command.value))
    else:
        secret = tables.secrets.get(command.name)
        if secret is not None and secret.update_ms == command.update_ms:
            tables.put_secret(replace(secret, value=command.value))
    return Applied()


def check(tables: Tables, spec: Spec) -> Refused | None:
    """Return why a new sandbox cannot have its secrets; None if it can."""
    for use in spec.secrets:
        if use.name not in tables.secrets:
            return Refused(
                RefusalKind.NOT_FOUND,
                f"spec.secrets: there is no secret {plain_name(use.name)!r} in this project",
                "spec.secrets",
                resource="secret",
            )
        if use.hosts != tables.secrets[use.name].hosts:
            # The hosts may have changed since the API checked the request.
            return Refused(
                RefusalKind.WRONG_STATE,
                f"spec.secrets: the hosts of secret {plain_name(use.name)!r} have just changed: "
                "try again",
                "spec.secrets",
            )
    return None


def _first_user(tables: Tables, name: str) -> str:
    """Return the name of a sandbox that uses a secret; empty if none does.

    There is no index, because secrets are rarely removed, and few sandboxes use them.
    """
    index = tables.project_indexes[name.rpartition("/")[0]]
    for key in index.names.values():
        row = tables.sandboxes[key]
        if row.state is not SandboxState.DELETED and any(
            use.name == name for use in row.spec.secrets
        ):
            return row.name
    return ""
