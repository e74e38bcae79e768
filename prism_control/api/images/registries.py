"""RegistryService: the credentials with which the nodes use private registries.

They are a part of the replicated state. No method returns a password.
"""

from typing import Final

from google.protobuf import empty_pb2
from msgspec.structs import replace
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_contract.errors import (
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
)
from prism_contract.image_names import parse_registry
from prism_contract.limits import KIB
from prism_contract.names import DEFAULT_PROJECT
from prism_control.calls.context import (
    ApiContext,
    check_project,
    commit,
    current_project,
    read_project,
    require_version,
    wait_for_members,
)
from prism_control.calls.forward import Context
from prism_control.calls.once import once, serve_once
from prism_control.calls.retried_removals import check_older_than_call
from prism_control.encoding.rows import timestamp
from prism_control.encoding.secret_cipher import login_name
from prism_control.state.commands import RemoveRegistryLogin, SetRegistryLogin
from prism_control.state.secrets import EXPLICIT_ACCESS_VERSION, RegistryLogin
from prism_daemon_base import caller

#: A login with a longer user name is refused.
_USERNAME_BYTES_MAX: Final = 256
#: Tokens of cloud providers have up to 5 KB.
_PASSWORD_BYTES_MAX: Final = 16 * KIB


class RegistryServicer(image_pb2_grpc.RegistryServiceServicer):
    """Implements RegistryService on a control node."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api

    async def Login(
        self, request: image_pb2.LoginRequest, context: Context
    ) -> image_pb2.RegistryLogin:
        """Store the credentials for a registry."""
        login = _parse(request, _owner_to_change(all_projects=request.all_projects))

        async def store(request: image_pb2.LoginRequest, left_s: float) -> image_pb2.RegistryLogin:
            if login.project == DEFAULT_PROJECT:
                refusal = (
                    "the project default can have its own login only when all control nodes are "
                    "upgraded: finish the upgrade, or share the login with --all-projects"
                )
                await require_version(self._api, EXPLICIT_ACCESS_VERSION, left_s, refusal)
            await wait_for_members(self._api.cipher.is_ready, left_s)
            password = self._api.cipher.encrypt(login_name(login), login.password)
            encrypted = SetRegistryLogin(replace(login, password=password))
            await commit(self._api, once(self._api, request, encrypted), request.ByteSize())
            return self._find(login.registry, login.project)

        return await serve_once(
            self._api, request, context, store, lambda: self._find(login.registry, login.project)
        )

    async def Logout(self, request: image_pb2.LogoutRequest, context: Context) -> empty_pb2.Empty:
        """Remove the credentials for a registry."""
        registry = parse_registry(request.registry, "registry")
        command = RemoveRegistryLogin(registry, _owner_to_change(all_projects=request.all_projects))

        async def remove(request: image_pb2.LogoutRequest, left_s: float) -> empty_pb2.Empty:
            login = self._find(command.registry, command.project)
            check_older_than_call(
                self._api, f"the login for {registry}", login.create_time.ToMilliseconds()
            )
            await commit(self._api, once(self._api, request, command), request.ByteSize())
            return empty_pb2.Empty()

        return await serve_once(self._api, request, context, remove, empty_pb2.Empty)

    async def ListLogins(
        self, request: image_pb2.ListLoginsRequest, context: Context
    ) -> image_pb2.ListLoginsResponse:
        """List the registries with their users: those of the project, then those of the cluster."""
        machine, _ = await read_project(self._api, context)
        project = current_project() or DEFAULT_PROJECT
        logins = [*machine.registry_logins(project), *machine.registry_logins()]
        return image_pb2.ListLoginsResponse(logins=map(_proto, logins))

    def _find(self, registry: str, project: str) -> image_pb2.RegistryLogin:
        machine = self._api.machine()
        check_project(machine, current_project())
        for login in machine.registry_logins(project):
            if login.registry == registry:
                return _proto(login)
        whose = f"project {project}" if project else "the cluster"
        message = f"registry: {whose} has no credentials for {registry}"
        if any(login.registry == registry for login in machine.registry_logins()):
            message += ": to remove those of all projects, use --all-projects"
        raise NotFoundError(message, field="registry")


def _owner_to_change(*, all_projects: bool) -> str:
    """Return the project whose credentials the caller may change; empty means those of the cluster.

    Raises:
        PermissionDeniedError: The credentials belong to the cluster, and the caller is not an
            operator.
    """
    if not all_projects:
        return current_project() or DEFAULT_PROJECT
    if caller.identity.get().role < caller.Role.OPERATOR:
        raise PermissionDeniedError(
            "all_projects: changing the credentials of all projects needs the role operator",
            metadata={"role": "operator"},
        )
    return ""


def _parse(request: image_pb2.LoginRequest, project: str) -> RegistryLogin:
    registry = parse_registry(request.registry, "registry")
    username = request.username
    password = request.password
    # HTTP sends both as one text, with a colon between them.
    if not username or ":" in username or not username.isprintable():
        raise InvalidArgumentError(
            "username: must have 1 or more printable characters, and no colon", field="username"
        )
    if not password or "\0" in password:
        raise InvalidArgumentError(
            "password: must have 1 or more characters, and no NUL character", field="password"
        )
    for field, value, size_max in (
        ("username", username, _USERNAME_BYTES_MAX),
        ("password", password, _PASSWORD_BYTES_MAX),
    ):
        if len(value.encode()) > size_max:
            raise InvalidArgumentError(f"{field}: is longer than {size_max} bytes", field=field)
    return RegistryLogin(registry, username, password, project=project)


def _proto(login: RegistryLogin) -> image_pb2.RegistryLogin:
    return image_pb2.RegistryLogin(
        registry=login.registry,
        username=login.username,
        create_time=timestamp(login.create_ms),
        project=login.project,
    )
