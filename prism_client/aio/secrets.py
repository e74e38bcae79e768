"""The secrets of a project."""

from __future__ import annotations

from collections.abc import Sequence

from prism.secret.v1 import secret_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.models import SecretInfo
from prism_client.aio.operations.secrets import create_secret, delete_secret, list_secrets
from prism_client.arguments import check_list, check_text
from prism_contract.errors import InvalidArgumentError


class AsyncSecrets:
    """The secrets of the project: values for sandboxes, which cannot be read back.

    A sandbox uses them with the option `secrets`. Changes need the role admin.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"

    async def list(self) -> list[SecretInfo]:
        """Return all secrets without their values, in order of their names."""
        return [SecretInfo.from_proto(each) for each in await list_secrets(self._connection)]

    async def create(
        self,
        name: str,
        value: str,
        *,
        hosts: Sequence[str] = (),
        header: str | None = None,
        replace: bool = False,
        readable: bool = False,
    ) -> SecretInfo:
        """Store a secret.

        Args:
            name: Name: up to 64 letters, digits and "_".
            value: The secret text: up to 32 KiB.
            hosts: Only these hosts get the secret. Programs in sandboxes see a placeholder.
            header: Header in which the secret is sent to the hosts, such as "Authorization: Bearer
                {}". By default, the secret replaces the placeholder that a program sends.
            replace: Replace the value of a secret with this name. New commands get the new value.
                The secret keeps its hosts and its header, unless you give others. `header=""`
                removes the header.
            readable: With `replace`: remove the hosts and the header, so that programs can read
                the new value.

        Raises:
            AlreadyExistsError: There is a secret with this name and another value.
        """
        check_list("hosts", hosts)
        request = pb.CreateSecretRequest(
            name=check_text("name", name),
            value=_check_value(value),
            hosts=hosts,
            header=header,
            replace=replace,
            readable=readable,
        )
        return SecretInfo.from_proto(await create_secret(self._connection, request))

    async def delete(self, name: str) -> None:
        """Delete a secret.

        Raises:
            NotFoundError: There is no secret with this name.
            WrongStateError: A sandbox uses it; the message names the sandbox.
        """
        await delete_secret(self._connection, check_text("name", name))


def _check_value(value: object) -> str:
    """Like `check_text`, but the error does not show the secret."""
    if not isinstance(value, str):
        raise TypeError(f"value: must be text, not {type(value).__name__}")
    try:
        return check_text("value", value)
    except InvalidArgumentError:
        raise InvalidArgumentError("value: it cannot be encoded in UTF-8", field="value") from None
