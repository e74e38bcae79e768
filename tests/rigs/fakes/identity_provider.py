"""A small identity provider for tests, with codes, device codes and refresh tokens."""

from __future__ import annotations

import base64
import hashlib
import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote_plus, urlencode, urlsplit

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

CLIENT = "prism"
SECRET = "client secret/+"


class IdentityProvider(ThreadingHTTPServer):
    """Everybody who asks is logged in as the person in `claims`.

    Attributes:
        claims: The claims of the next ID token, in addition to the standard ones.
        user_info: The answer of the UserInfo endpoint, in addition to `sub`.
        approved: Whether the person has entered the code of the device.
        hangs: Whether requests are never answered.
        auth_method: How the client must send its secret.
        token_fields: Further fields of each answer with tokens.
        authorizations: The path and the header `Authorization` of each request.
    """

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.issuer = f"http://127.0.0.1:{self.server_port}/realm"
        self.claims: dict[str, Any] = {"email": "alice@example.org", "groups": ["ml"]}
        self.user_info: dict[str, Any] = {}
        self.approved = False
        self.auth_method = "client_secret_basic"
        self.token_fields: dict[str, Any] = {}
        self.authorizations: list[tuple[str, str | None]] = []
        self.hangs = threading.Event()
        self.ended = threading.Event()
        #: The codes that were given out, with the nonce and the code challenge.
        self.codes: dict[str, tuple[str, str]] = {}
        self.key_id = 0
        self.rotate()

    def rotate(self) -> None:
        """Replace the key that signs the tokens."""
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.key_id += 1

    def sign(self, nonce: str | None = None, **changes: Any) -> str:
        """Return an ID token. A change to None leaves a claim out."""
        now_s = int(time.time())
        claims = {
            "iss": self.issuer,
            "aud": CLIENT,
            "sub": "1",
            "iat": now_s,
            "exp": now_s + 60,
            "nonce": nonce,
            **self.claims,
            **changes,
        }
        given = {name: value for name, value in claims.items() if value is not None}
        return jwt.encode(given, self.key, "ES256", {"kid": str(self.key_id)})

    def login(self, url: str) -> str:
        """Do what a browser does on the login page, and return where it is sent."""
        query = {name: values[0] for name, values in parse_qs(urlsplit(url).query).items()}
        assert query["response_type"] == "code"
        assert query["client_id"] == CLIENT
        assert query["code_challenge_method"] == "S256"
        code = f"code-{len(self.codes)}"
        self.codes[code] = query["nonce"], query["code_challenge"]
        return f"{query['redirect_uri']}?{urlencode({'code': code, 'state': query['state']})}"

    def answer(self, path: str, form: dict[str, str], headers: Any) -> tuple[int, dict[str, Any]]:
        """Return the status and the body of an answer."""
        if path == "/realm/.well-known/openid-configuration":
            names = ("authorization", "token", "userinfo", "device_authorization")
            endpoints = {f"{name}_endpoint": f"{self.issuer}/{name}" for name in names}
            return 200, {
                "issuer": self.issuer,
                "jwks_uri": f"{self.issuer}/keys",
                **endpoints,
                "token_endpoint_auth_methods_supported": [
                    "client_secret_basic",
                    "client_secret_post",
                ],
            }
        if path == "/realm/keys":
            key = ECAlgorithm.to_jwk(self.key.public_key(), as_dict=True)
            return 200, {"keys": [{**key, "kid": str(self.key_id), "use": "sig", "alg": "ES256"}]}
        if path == "/realm/userinfo":
            is_known = headers["Authorization"] == "Bearer access"
            return (200, {"sub": "1", **self.user_info}) if is_known else (401, {})
        if _credentials(form, headers) != (self.auth_method, CLIENT, SECRET):
            return 401, {"error": "invalid_client"}
        if path == "/realm/device_authorization":
            return 200, {
                "device_code": "device",
                "user_code": "ABCD-EFGH",
                "interval": 1,
                "expires_in": 60,
                "verification_uri": f"{self.issuer}/device",
            }
        return self._answer_token(form)

    def _answer_token(self, form: dict[str, str]) -> tuple[int, dict[str, Any]]:
        nonce = None
        if form["grant_type"] == "authorization_code":
            digest = hashlib.sha256(form["code_verifier"].encode()).digest()
            challenge = base64.urlsafe_b64encode(digest).rstrip(b"=").decode()
            nonce, expected = self.codes.pop(form["code"], ("", ""))
            if challenge != expected:
                return 400, {"error": "invalid_grant", "error_description": "the code is invalid"}
        elif form["grant_type"] == "refresh_token":
            if form["refresh_token"] != "refresh":
                return 400, {"error": "invalid_grant"}
        elif not self.approved:
            return 400, {"error": "authorization_pending"}
        return 200, {
            "id_token": self.sign(nonce),
            "access_token": "access",
            "refresh_token": "refresh",
            **self.token_fields,
        }


def write_login_config(provider: IdentityProvider, directory: Path) -> Path:
    """Write a file for `prismd --login-config`, and return its path."""
    (directory / "login-secret").write_text(f"{SECRET}\n")
    path = directory / "login.toml"
    path.write_text(
        f"""
        name = "Example"
        issuer = "{provider.issuer}"
        client-id = "{CLIENT}"
        client-secret-file = "login-secret"
        operators = ["platform"]
        [projects.ml]
        users = ["ml"]
        """
    )
    return path


class _Handler(BaseHTTPRequestHandler):
    server: IdentityProvider

    def do_GET(self) -> None:
        self._answer({})

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self._answer({name: values[0] for name, values in parse_qs(body).items()})

    def _answer(self, form: dict[str, str]) -> None:
        provider = self.server
        path = urlsplit(self.path).path
        if provider.hangs.is_set():
            provider.ended.wait()
            return
        if path == "/realm/authorization":  # a real browser is here
            self.send_response(303)
            self.send_header("Location", provider.login(self.path))
            self.send_header("Content-Length", "0")
            self.end_headers()
            return
        provider.authorizations.append((path, self.headers["Authorization"]))
        status, answer = provider.answer(path, form, self.headers)
        data = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, format: str, *args: object) -> None:
        """Write nothing."""


def _credentials(form: dict[str, str], headers: Any) -> tuple[str, ...]:
    """Return how a client has sent its id and its secret, and these (RFC 6749, section 2.3.1)."""
    if not (header := headers["Authorization"] or "").startswith("Basic "):
        return "client_secret_post", form.get("client_id", ""), form.get("client_secret", "")
    parts = base64.b64decode(header.removeprefix("Basic ")).decode().split(":")
    return "client_secret_basic", *map(unquote_plus, parts)


@contextmanager
def identity_provider() -> Iterator[IdentityProvider]:
    """Run a provider until the end of the block."""
    with IdentityProvider() as provider:
        thread = threading.Thread(target=provider.serve_forever, kwargs={"poll_interval": 0.05})
        thread.start()
        try:
            yield provider
        finally:
            provider.ended.set()
            provider.shutdown()
            thread.join()
