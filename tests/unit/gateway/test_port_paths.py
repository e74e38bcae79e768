"""Pages of sandboxes on the gateway's own host have no rights there, and see no secrets."""

import pytest

from prism_gateway.answers import Message, RefusedError, Scope
from prism_gateway.ports import headers, paths


def request(**fields: str) -> Scope:
    raw = [(name.replace("_", "-").encode(), value.encode()) for name, value in fields.items()]
    return {"type": "http", "raw_path": b"/ports/sb-1/8000/evil.js", "headers": raw}


@pytest.mark.parametrize("kind", ["script", "style", "iframe", "worker", "empty"])
def test_console_loads_nothing_from_a_sandbox(kind: str) -> None:
    with pytest.raises(RefusedError) as refused:
        paths.enter_path(request(sec_fetch_site="same-origin", sec_fetch_dest=kind))
    assert refused.value.status == 403


async def test_a_path_cannot_allow_requests_with_cookies_or_set_some() -> None:
    """A page could add the header `E2b-Sandbox-Id` to them, and the answer would not be a path."""
    place = paths.enter_path(request())
    assert place
    sent: list[Message] = []

    async def send(message: Message) -> None:
        sent.append(message)

    own = [(b"access-control-allow-origin", b"https://8000-sb-1.example.org"), (b"etag", b"1")]
    refused = [
        (b"access-control-allow-credentials", b"true"),
        (b"secure-session-registration", b'(ES256);path="/ports/sb-1/8000/"'),
        (b"service-worker-allowed", b"/"),
        (b"set-cookie", b"__Host-prism-session=a; Secure; Path=/"),
    ]
    start = {"type": "http.response.start", "status": 204, "headers": [*own, *refused]}
    await place.wrap(send)(start)
    assert [pair for pair in sent[0]["headers"] if pair[0] != b"content-security-policy"] == own


def test_a_program_sees_no_secrets_of_the_gateway() -> None:
    got = headers.to_program(
        [
            (b"host", b"8000-sb.localhost"),
            (b"cookie", b"prism-session=a; own=1; __Host-prism-port=b; prism-port=c"),
            (b"prism-token", b"secret"),
            (b"x-access-token", b"secret"),
            (b"authorization", b"Bearer own"),
            (b"x-forwarded-proto", b"https"),
        ],
        "http",
    )
    assert got == [
        (b"host", b"8000-sb.localhost"),
        (b"cookie", b"own=1"),
        (b"authorization", b"Bearer own"),
        (b"x-forwarded-host", b"8000-sb.localhost"),
        (b"x-forwarded-proto", b"https"),
    ]
