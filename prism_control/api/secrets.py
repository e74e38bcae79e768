"""SecretService: the secrets of projects, in the replicated state.

No RPC returns the value of a secret. The functions of this module validate secrets, and the
references to secrets in sandbox specs.
"""

import contextlib
import re
from collections.abc import Callable, Collection, Sequence
from typing import Final

from google.protobuf import empty_pb2
from msgspec.structs import replace
from prism.sandbox.v1 import sandbox_pb2
from prism.secret.v1 import secret_pb2 as pb
from prism.secret.v1 import secret_pb2_grpc

from prism_contract import limits
from prism_contract.egress import parse_name
from prism_contract.errors import InvalidArgumentError, NotFoundError, WrongStateError
from prism_contract.limits import SECRET_BYTES_MAX
from prism_contract.names import (
    is_shell_name,
    shorten,
    validate_env,
    validate_secret_name,
    validate_secret_path,
)
from prism_control.calls.context import (
    ApiContext,
    check_project,
    commit,
    current_project,
    full_name,
    read_project,
    wait_for_members,
)
from prism_control.calls.forward import Context
from prism_control.calls.once import once, serve_once
from prism_control.calls.retried_removals import check_older_than_call
from prism_control.calls.waiter import wait_for_pending_deletes
from prism_control.encoding.rows import timestamp
from prism_control.state.machine import Machine
from prism_control.state.results import Refused
from prism_control.state.secrets import EXPLICIT_ACCESS_VERSION, PutSecret, RemoveSecret, SecretRow
from prism_control.state.specs import SecretUse, Spec, plain_name

#: A header with a placeholder for the value. The characters of the name are those of RFC 9110.
_HEADER: Final = re.compile(r"([!#$%&'*+.^_`|~0-9A-Za-z-]{1,64}): ?([ -~]{0,256})")
#: Headers that say where a request ends or where it goes.
_FORBIDDEN_HEADERS: Final = frozenset(
    {
        "connection",
        "content-length",
        "expect",
        "host",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)


class SecretServicer(secret_pb2_grpc.SecretServiceServicer):
    """Implements SecretService on a control node."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api

    async def CreateSecret(self, request: pb.CreateSecretRequest, context: Context) -> pb.Secret:
        """Store a secret."""
        validate_secret_name(request.name, "name")
        size = len(request.value.encode())
        if not 1 <= size <= SECRET_BYTES_MAX or "\0" in request.value:
            raise InvalidArgumentError(
                f"value: has {size} bytes: it must have 1 to {SECRET_BYTES_MAX}, and no NUL "
                "character",
                field="value",
            )
        if request.readable and (request.hosts or request.header):
            raise InvalidArgumentError(
                "readable: cannot be combined with hosts or a header", field="readable"
            )
        name = full_name(request.name)

        async def create(request: pb.CreateSecretRequest, left_s: float) -> pb.Secret:
            unreadable = self._api.cipher.explain_unreadable()
            if unreadable and not request.replace:
                raise WrongStateError(
                    f"{unreadable}. If the key is permanently lost, use --replace, even to create "
                    "a new secret",
                    reason="SECRETS_KEY_MISSING",
                )
            await wait_for_members(self._api.cipher.is_ready, left_s)
            size = request.ByteSize()
            result = await self._api.submit(
                once(self._api, request, self._put(name, request)), size
            )
            if isinstance(result, Refused):
                # An earlier attempt of the same call may be committed now, with the same value.
                await commit(self._api, once(self._api, request, self._put(name, request)), size)
            return _find(self._api.machine(), name)

        return await serve_once(
            self._api, request, context, create, lambda: _find(self._api.machine(), name)
        )

    def _put(self, name: str, request: pb.CreateSecretRequest) -> PutSecret:
        """Return the command for a request. Hosts and a header that it leaves out stay as they are.

        Raises:
            InvalidArgumentError: See `normalize_secret`.
        """
        machine = self._api.machine()
        row = SecretRow(name, request.value, hosts=tuple(request.hosts), header=request.header)
        keeps_hosts = not (request.hosts or request.readable)
        stored = machine.secret(name)
        if stored is not None and stored.hosts and not request.readable:
            if not request.HasField("header"):
                row = replace(row, header=stored.header)
            if keeps_hosts:
                # The client could not know that the value is for a header, which has no newline.
                value = row.value.removesuffix("\n").removesuffix("\r")
                row = replace(row, value=value, hosts=stored.hosts)
        return PutSecret(
            self._encrypt(normalize_secret(row)),
            request.replace,
            keeps_hosts=keeps_hosts and machine.command_version >= EXPLICIT_ACCESS_VERSION,
        )

    def _encrypt(self, row: SecretRow) -> SecretRow:
        """Return a row for the log. If the value is unchanged, reuse the stored ciphertext."""
        stored = self._api.machine().secret(row.name)
        if stored is not None:
            # If the stored value cannot be decrypted any more, it is replaced.
            with contextlib.suppress(WrongStateError):
                if self._api.cipher.decrypt(row.name, stored.value) == row.value:
                    return replace(row, value=stored.value)
        return replace(row, value=self._api.cipher.encrypt(row.name, row.value))

    async def ListSecrets(
        self, request: pb.ListSecretsRequest, context: Context
    ) -> pb.ListSecretsResponse:
        """Return all secrets of the project, without their values."""
        machine, _ = await read_project(self._api, context)
        rows = (row for row in machine.secrets() if row.name == full_name(plain_name(row.name)))
        return pb.ListSecretsResponse(secrets=map(_proto, rows))

    async def DeleteSecret(
        self, request: pb.DeleteSecretRequest, context: Context
    ) -> empty_pb2.Empty:
        """Remove a secret."""
        validate_secret_name(request.name, "name")
        command = RemoveSecret(full_name(request.name))

        async def remove(request: pb.DeleteSecretRequest, left_s: float) -> empty_pb2.Empty:
            machine = self._api.machine()
            _find(machine, command.name)
            users = [
                row
                for row in machine.sandboxes()
                if any(use.name == command.name for use in row.spec.secrets)
            ]
            await wait_for_pending_deletes(self._api, users, left_s)
            if secret := self._api.machine().secret(command.name):
                check_older_than_call(self._api, f"secret {request.name}", secret.update_ms)
            await commit(self._api, once(self._api, request, command), request.ByteSize())
            return empty_pb2.Empty()

        return await serve_once(self._api, request, context, remove, empty_pb2.Empty)


def _find(machine: Machine, name: str) -> pb.Secret:
    row = machine.secret(name)
    if row is None:
        check_project(machine, current_project())
        raise NotFoundError(
            f"name: there is no secret {plain_name(name)}",
            field="name",
            metadata={"resource": "secret"},
        )
    return _proto(row)


def _proto(row: SecretRow) -> pb.Secret:
    return pb.Secret(
        name=plain_name(row.name),
        update_time=timestamp(row.update_ms),
        has_value=bool(row.value),
        hosts=row.hosts,
        header=row.header,
    )


def normalize_secret(secret: SecretRow) -> SecretRow:
    """Normalize the hosts and the header of a secret, and check them and the value.

    Raises:
        InvalidArgumentError: A host or the header is invalid, or the value cannot be in a header.
    """
    if not secret.hosts:
        if secret.header:
            raise InvalidArgumentError("header: it needs at least one host", field="header")
        return secret
    if len(secret.hosts) > limits.SECRET_HOSTS_MAX:
        raise InvalidArgumentError(
            f"hosts: {len(secret.hosts)} hosts; use at most {limits.SECRET_HOSTS_MAX}",
            field="hosts",
        )
    hosts = {parse_name(host, "hosts") for host in secret.hosts}
    for host in hosts:
        if "*" in host or "." not in host:
            raise InvalidArgumentError(
                f"hosts: {shorten(host)} is not the full name of a host, such as api.example.org",
                field="hosts",
            )
    size = len(secret.value)
    value = secret.value
    if (
        not limits.HEADER_SECRET_BYTES_MIN <= size <= limits.HEADER_SECRET_BYTES_MAX
        or not (value.isascii() and value.isprintable())
        or value.strip() != value
    ):
        raise InvalidArgumentError(
            "value: a secret for hosts is sent in a header, so it must be one line of "
            f"{limits.HEADER_SECRET_BYTES_MIN} to {limits.HEADER_SECRET_BYTES_MAX} printable ASCII "
            "characters, without spaces around it",
            field="value",
        )
    return replace(secret, hosts=tuple(sorted(hosts)), header=_parse_header(secret.header))


def _parse_header(text: str) -> str:
    if not text:
        return ""
    found = _HEADER.fullmatch(text)
    if found is None or found[2].count("{}") != 1 or found[1].lower() in _FORBIDDEN_HEADERS:
        raise InvalidArgumentError(
            f"header: {shorten(text)} is not a header for a secret: write NAME: TEXT with {{}} in "
            "place of the secret, such as 'Authorization: Bearer {}'",
            field="header",
        )
    return f"{found[1]}: {found[2].strip()}"


def add_hosts(spec: Spec, find: Callable[[str], SecretRow | None]) -> Spec:
    """Return the spec with the allowed hosts of each secret filled in.

    Args:
        spec: The spec of a new sandbox.
        find: Returns a secret by its name. A missing one is refused later.

    Raises:
        InvalidArgumentError: Two secrets set the same header for one host.
    """
    uses = []
    owners = dict[tuple[str, str], str]()
    for use in spec.secrets:
        secret = find(use.name)
        hosts = () if secret is None else secret.hosts
        header = secret.header.partition(":")[0].lower() if secret is not None else ""
        for host in hosts if header else ():
            other = owners.setdefault((host, header), use.name)
            if other != use.name:
                raise InvalidArgumentError(
                    f"spec.secrets: {plain_name(other)} and {plain_name(use.name)} both set the "
                    f"header {header} for {host}: choose one of them",
                    field="spec.secrets",
                )
        uses.append(replace(use, hosts=hosts))
    return replace(spec, secrets=tuple(uses))


def parse_secrets(
    uses: Sequence[sandbox_pb2.SecretUse], variables: Collection[str], field: str
) -> tuple[SecretUse, ...]:
    """Return the secrets of a sandbox.

    Args:
        uses: The secrets in the request.
        variables: The other environment variables of the sandbox.
        field: Name of the field, for errors.

    Raises:
        InvalidArgumentError: A name or path is invalid, or two secrets have the same target.
    """
    if len(uses) > limits.SECRETS_PER_SANDBOX_MAX:
        raise InvalidArgumentError(
            f"{field}: {len(uses)} secrets; use at most {limits.SECRETS_PER_SANDBOX_MAX}",
            field=field,
        )
    parsed = []
    targets = set(variables)
    for use in uses:
        name = validate_secret_name(use.name, field)
        if use.env and use.path:
            raise InvalidArgumentError(
                f"{field}: secret {name} has both a variable and a path: list it once for each",
                field=field,
            )
        if use.path:
            validate_secret_path(use.path, field)
        variable = "" if use.path else use.env or name
        # A shell session reads the variable, to keep the value out of its saved state.
        if variable and not is_shell_name(variable):
            raise InvalidArgumentError(
                f"{field}: {shorten(variable)} is not a valid variable name for a secret: use "
                "letters, digits and '_', and no digit at the start",
                field=field,
            )
        if variable:
            validate_env({variable: ""}, field)
        target = use.path or variable
        if target in targets:
            raise InvalidArgumentError(
                f"{field}: {shorten(target)} is already set by another secret or variable",
                field=field,
            )
        targets.add(target)
        parsed.append(SecretUse(name, variable, use.path))
    return tuple(parsed)
