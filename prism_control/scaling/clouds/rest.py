"""Calls the REST API of a cloud."""

import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Protocol

import httpx2

#: Timeout of a request to the cloud, unless the caller gives another one.
_TIMEOUT_S: Final = 30.0


class RefusedError(Exception):
    """A cloud has refused a call.

    Args:
        code: The cloud's error code.
        message: A human-readable text, often with several sentences.
        status: The HTTP status; 0 if the cloud had accepted the call, and refused it later.
    """

    def __init__(self, code: str, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.status = status


class Machines(Protocol):
    """The machines of a node group."""

    def existing(self) -> Iterable[str]:
        """Return the names of the machines that exist."""

    def start(self) -> None:
        """Start machines."""

    def stop(self) -> None:
        """Remove machines."""


def run_provider_command(
    machines: Machines, cloud: str, explain: Callable[[RefusedError], str]
) -> None:
    """Run the command from `prism_control.scaling.provider`, or exit with an error message.

    Args:
        machines: The machines of the group.
        cloud: The name of the cloud, for messages.
        explain: Returns why the cloud has refused a call, in one sentence.
    """
    try:
        if sys.argv[1] == "list":
            print(*machines.existing(), sep="\n")
        else:
            (machines.start if sys.argv[1] == "start" else machines.stop)()
    except RefusedError as error:
        raise SystemExit(explain(error)) from None
    except httpx2.HTTPError as error:
        raise SystemExit(f"{cloud} does not answer: {error}") from None


class RestApi:
    """A REST API with JSON. Threads can share it.

    Args:
        address: The base URL.
        token: The bearer token.
    """

    def __init__(self, address: str, token: str) -> None:
        self._client = httpx2.Client(
            base_url=address, headers={"Authorization": f"Bearer {token}"}, timeout=_TIMEOUT_S
        )

    def call(
        self,
        method: str,
        path: str,
        parameters: Mapping[str, str] | None = None,
        content: object = None,
        headers: Mapping[str, str] | None = None,
        timeout_s: float = _TIMEOUT_S,
    ) -> dict[str, Any]:
        """Return the answer to a call.

        Raises:
            RefusedError: The cloud refused it.
            httpx2.HTTPError: There was no answer.
        """
        answer = self._client.request(
            method, path, params=parameters, json=content, headers=headers, timeout=timeout_s
        )
        if answer.is_success:
            return answer.json() if answer.content else {}
        try:
            error = answer.json()["error"]
            # Google returns a list of errors, each with a reason. Azure returns one code.
            code = error["errors"][0]["reason"] if "errors" in error else error["code"]
            message = error["message"]
        except (ValueError, KeyError, TypeError):
            # The response is not from the cloud's API, but for example from a proxy.
            code = ""
            message = f"HTTP status {answer.status_code}"
        raise RefusedError(str(code), message, answer.status_code)
