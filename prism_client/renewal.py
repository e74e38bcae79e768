"""Renews the token of a login with an identity provider, shortly before it expires."""

import time
from dataclasses import replace
from typing import Final

from prism_client.config import ClientConfig
from prism_client.credentials import (
    Renewal,
    find_addresses,
    find_renewal,
    find_token,
    renewal_lock,
    store_token,
)
from prism_contract.errors import PrismError

#: Renew a token this long before it expires, so that it outlasts a command that waits for a
#: sandbox.
_RENEW_BEFORE_S: Final = 300


def renew_token(config: ClientConfig) -> ClientConfig:
    """Return the configuration with a token that is valid for some minutes.

    The identity provider is asked whether the person may still log in. If it refuses or does not
    answer, the configuration stays as it is, and the cluster refuses the token when it has expired.

    Args:
        config: The configuration, with the stored token of the login.
    """
    renewal = find_renewal(config.addresses)
    if renewal is None:
        return config
    if renewal.expire_s - time.time() <= _RENEW_BEFORE_S:
        with renewal_lock(wait=renewal.expire_s <= time.time()) as has_lock:
            if has_lock and find_renewal(config.addresses) == renewal:
                _renew(config, renewal)
    # Another process may have renewed the token since `config` was read.
    return replace(config, token=find_token(config.addresses))


def _renew(config: ClientConfig, known: Renewal) -> None:
    """Store the next token, if the identity provider agrees."""
    from prism.access.v1 import login_pb2 as pb

    from prism_client.aio.operations.access import finish_login
    from prism_client.sync.client import Client

    request = pb.FinishLoginRequest(refresh_token=known.refresh_token, project=known.project)
    try:
        with Client(config) as client:
            response = client.run(finish_login, request)
    except PrismError:
        return
    renewal = Renewal(
        response.token.expire_time.seconds, response.refresh_token, response.token.project
    )
    # The login can have more addresses than this command. None may keep the used refresh token.
    store_token(find_addresses(known), response.secret, renewal)
