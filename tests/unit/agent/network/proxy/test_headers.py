"""How the proxy checks requests, and adds secrets to their headers."""

import base64

import pytest

from prism_agent.network.proxy.headers import (
    Headers,
    HeaderSecret,
    RefusedError,
    answer_headers,
    check_request,
    request_headers,
)
from prism_agent.secret_store import placeholder

HOST = (b"Host", b"api.example.org")
KEY = HeaderSecret(placeholder("evals/KEY"), "sk-12345678")
TOKEN = HeaderSecret(placeholder("TOKEN"), "t-87654321", "Authorization: Bearer {}")


def sent(headers: Headers, *secrets: HeaderSecret) -> dict[bytes, bytes]:
    return dict(request_headers(headers, secrets)[0])


@pytest.mark.parametrize(
    ("method", "target", "headers", "status"),
    [
        (b"CONNECT", b"other.example.org:443", [HOST], 405),
        (b"TRACE", b"/", [HOST], 405),
        (b"GET", b"https://other.example.org/", [HOST], 400),
        (b"GET", b"/", [(b"Host", b"other.example.org")], 421),
        (b"GET", b"/", [(b"Host", b"api.example.org:8443")], 421),
        (b"GET", b"/", [HOST, (b"host", b"other.example.org")], 421),
        (b"GET", b"/", [], 421),
        (b"POST", b"/", [HOST, (b"content-length", b"3"), (b"Transfer-Encoding", b"chunked")], 400),
    ],
)
def test_requests_that_could_reach_another_host_are_refused(
    method: bytes, target: bytes, headers: Headers, status: int
) -> None:
    check_request(b"GET", b"/v1", [(b"HOST", b"API.example.org:443")], "api.example.org")
    with pytest.raises(RefusedError) as refused:
        check_request(method, target, headers, "api.example.org")
    assert refused.value.status == status


def test_the_placeholder_is_replaced_only_in_headers_for_credentials() -> None:
    text = KEY.placeholder.encode()
    assert text == b"prism-secret-KEY"
    headers = sent(
        [(b"Authorization", b"Bearer " + text), (b"X-Api-Key", text), (b"User-Agent", text)], KEY
    )
    assert headers[b"Authorization"] == b"Bearer sk-12345678"
    assert headers[b"X-Api-Key"] == b"sk-12345678"
    assert headers[b"User-Agent"] == text


def test_the_placeholder_of_another_secret_is_not_replaced() -> None:
    value = b"Bearer " + placeholder("OTHER").encode()
    assert sent([(b"Authorization", value)], KEY)[b"Authorization"] == value
    # The name of one secret can be the beginning of another one.
    longer = HeaderSecret(placeholder("KEY2"), "value-of-key-2")
    value = longer.placeholder.encode()
    assert sent([(b"Authorization", value)], KEY, longer)[b"Authorization"] == b"value-of-key-2"


def test_a_secret_with_a_header_keeps_other_credentials_from_its_host() -> None:
    # For servers with CGI or WSGI, the two names are the same.
    for name in (b"X-Api-Key", b"X_Api_Key"):
        assert name not in sent([(name, b"sk-of-an-attacker")], TOKEN)
    ours = sent([(b"X-Api-Key", KEY.placeholder.encode())], TOKEN, KEY)
    assert ours[b"X-Api-Key"] == b"sk-12345678"


def test_the_placeholder_is_replaced_in_a_password() -> None:
    encoded = base64.b64encode(b"git:" + KEY.placeholder.encode())
    headers, hidden = request_headers([(b"Authorization", b"Basic " + encoded)], [KEY])
    expected = base64.b64encode(b"git:sk-12345678")
    assert headers[0] == (b"Authorization", b"Basic " + expected)
    # The host must not return the encoded form either.
    assert expected in hidden
    assert b"sk-12345678" in hidden
    for value in (b"Basic !", b"Basic " + base64.b64encode(b"a:b")):
        assert sent([(b"Authorization", value)], KEY)[b"Authorization"] == value


def test_secrets_cannot_fill_the_memory() -> None:
    text = KEY.placeholder.encode()
    with pytest.raises(RefusedError) as refused:
        sent([(b"Authorization", text * 10)], HeaderSecret(KEY.placeholder, "v" * 8192))
    assert refused.value.status == 431
    # Each such header would be another text to hide in the answer.
    pairs = [base64.b64encode(name + text) for name in (b"a:", b"b:")]
    with pytest.raises(RefusedError) as refused:
        sent([(b"Api-Key", b"Basic " + pair) for pair in pairs], KEY)
    assert refused.value.status == 400


def test_headers_of_the_connection_stay_on_it() -> None:
    headers = sent(
        [
            HOST,
            (b"Connection", b"close, authorization"),
            (b"TE", b"trailers"),
            (b"Upgrade", b"h2c"),
            (b"Accept-Encoding", b"gzip"),
        ],
        TOKEN,
    )
    assert set(headers) == {b"Host", b"Authorization", b"Accept-Encoding"}
    headers = sent([HOST, (b"Connection", b"upgrade"), (b"Upgrade", b"WebSocket")], TOKEN)
    assert headers[b"Connection"] == b"Upgrade"
    assert headers[b"Upgrade"] == b"websocket"


def test_compressed_answers_are_refused() -> None:
    kept = [(b"Content-Type", b"text/plain"), (b"content-encoding", b"identity")]
    assert answer_headers([*kept, (b"Alt-Svc", b"h3=:443"), (b"Connection", b"close")]) == kept
    with pytest.raises(RefusedError):
        answer_headers([(b"Content-Encoding", b"gzip")])


def test_secrets_are_in_no_text_for_logs() -> None:
    assert "12345678" not in repr(KEY)


def test_a_header_of_the_secret_replaces_that_of_the_program() -> None:
    headers = sent([HOST, (b"AUTHORIZATION", b"Bearer guess")], TOKEN)
    assert headers[b"Authorization"] == b"Bearer t-87654321"
    assert b"Bearer guess" not in headers.values()
