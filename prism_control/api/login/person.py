"""Derives a person's name and roles from the claims of the identity provider, without I/O."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from prism_contract.errors import PermissionDeniedError
from prism_control.api.login.config import LoginConfig
from prism_daemon_base.caller import Role

Claims = Mapping[str, Any]

#: Characters that a name in the audit log cannot have. `/` and `#` separate the parts of the name
#: of a token.
_UNSAFE: Final = re.compile(r"[^\w.@+-]")
#: A longer name from a claim is truncated.
_NAME_LENGTH_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class Person:
    """A person, as the identity provider knows them.

    Attributes:
        name: The name that users and the audit log see.
        is_operator: Whether they may do everything.
        roles: Their role in each project; the default project has an empty name.
    """

    name: str
    is_operator: bool
    roles: Mapping[str, Role]

    def choose(self, project: str) -> tuple[Role, str]:
        """Return the role and the project of a new token.

        Args:
            project: The project that the person has asked for; empty means any.

        Raises:
            PermissionDeniedError: They have no role there.
        """
        if self.is_operator:
            return Role.OPERATOR, ""
        if not self.roles:
            raise PermissionDeniedError(
                f"{self.name} has no role in this cluster: ask an operator to add one of your "
                "groups to the file of `prismd --login-config`"
            )
        if not project:
            chosen = min(self.roles, key=lambda each: (each != "", -self.roles[each], each))
            return self.roles[chosen], chosen
        state_name = "" if project == "default" else project
        if state_name not in self.roles:
            project_names = ", ".join(sorted(each or "default" for each in self.roles))
            raise PermissionDeniedError(
                f"{self.name} has no role in the project {project}, only in: {project_names}"
            )
        return self.roles[state_name], state_name


def identify(config: LoginConfig, claims: Claims) -> Person:
    """Return the person whom claims describe. The claims must be verified already.

    Raises:
        PermissionDeniedError: The claims lack the person's name, or Entra has left out the groups.
    """
    if _find(f"_claim_names.{config.roles_claim}", claims) and not has_roles_claim(config, claims):
        raise PermissionDeniedError(
            f"{config.name} has left out your groups, as Microsoft Entra does above 200: ask its "
            'administrator to send only the "Groups assigned to the application"'
        )
    values = _values(config.roles_claim, claims)
    roles: dict[str, Role] = {}
    for project, groups in config.projects.items():
        if groups.admins & values:
            roles[project] = Role.ADMIN
        elif groups.users & values:
            roles[project] = Role.USER
        elif groups.viewers & values:
            roles[project] = Role.VIEWER
    return Person(_name(config, claims), bool(config.operators & values), roles)


def has_roles_claim(config: LoginConfig, claims: Claims) -> bool:
    """Return whether claims say anything about roles. Some providers use UserInfo for roles."""
    return _find(config.roles_claim, claims) is not None


def _name(config: LoginConfig, claims: Claims) -> str:
    """Return the name of a person. It always has an @, so that no other token has the same name.

    Only `name-claim` can be an address such as alice@example.org. People can often choose their
    other names, and so could take the address of somebody else.
    """
    for claim in (config.name_claim, "preferred_username", "sub"):
        value = claims.get(claim)
        if isinstance(value, str) and value and _is_verified(claim, claims):
            name = _UNSAFE.sub("_", value)[:_NAME_LENGTH_MAX]
            if "@" in name and claim == config.name_claim:
                return name
            return f"{name.replace('@', '_')}@{_UNSAFE.sub('_', config.name)}"
    raise PermissionDeniedError("the identity provider does not say who the person is")


def _values(claim: str, claims: Claims) -> frozenset[str]:
    value = _find(claim, claims)
    if not _is_verified(claim, claims):
        return frozenset()
    texts = value if isinstance(value, list) else [value]
    return frozenset(each for each in texts if isinstance(each, str))


def _is_verified(claim: str, claims: Claims) -> bool:
    """Return whether the provider vouches for a claim. People can often enter any email address."""
    return claim != "email" or claims.get("email_verified") in (None, True, "true")


def _find(claim: str, claims: Claims) -> Any:
    """Return a claim; `realm_access.roles` is also the claim `roles` in `realm_access`."""
    if claim in claims:
        return claims[claim]
    value: Any = claims
    for part in claim.split("."):
        value = value.get(part) if isinstance(value, dict) else None
    return value
