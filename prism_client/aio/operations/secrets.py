"""The secrets of a project, and its credentials for registries."""

from prism.image.v1 import image_pb2
from prism.secret.v1 import secret_pb2 as pb

from prism_client.aio.connection import Connection


async def create_secret(connection: Connection, request: pb.CreateSecretRequest) -> pb.Secret:
    """Store a secret."""
    return await connection.call(lambda stubs: stubs.secrets.CreateSecret, request)


async def list_secrets(connection: Connection) -> list[pb.Secret]:
    """Return all secrets without their values, in order of their names."""
    answer = await connection.call(lambda stubs: stubs.secrets.ListSecrets, pb.ListSecretsRequest())
    return list(answer.secrets)


async def delete_secret(connection: Connection, name: str) -> None:
    """Delete a secret that no sandbox uses."""
    request = pb.DeleteSecretRequest(name=name)
    await connection.call(lambda stubs: stubs.secrets.DeleteSecret, request)


async def log_in_to_registry(
    connection: Connection, request: image_pb2.LoginRequest
) -> image_pb2.RegistryLogin:
    """Store the credentials for a registry."""
    return await connection.call(lambda stubs: stubs.registries.Login, request)


async def list_registry_logins(connection: Connection) -> list[image_pb2.RegistryLogin]:
    """Return the credentials without their passwords, those of the project first."""
    request = image_pb2.ListLoginsRequest()
    answer = await connection.call(lambda stubs: stubs.registries.ListLogins, request)
    return list(answer.logins)


async def log_out_of_registry(connection: Connection, registry: str, *, all_projects: bool) -> None:
    """Remove the credentials for a registry."""
    request = image_pb2.LogoutRequest(registry=registry, all_projects=all_projects)
    await connection.call(lambda stubs: stubs.registries.Logout, request)
