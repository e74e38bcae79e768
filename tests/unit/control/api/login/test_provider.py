"""Provider: what it accepts from an identity provider, and what happens if that fails."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import jwt
import pytest
from authlib.oauth2.rfc7636 import create_s256_code_challenge
from prism.access.v1 import login_pb2

from prism_contract.errors import (
    IdentityProviderError,
    InvalidArgumentError,
    PermissionDeniedError,
    TooManyCallsError,
    UnauthenticatedError,
)
from prism_control.api.login import call_queue, keys, provider
from prism_control.api.login.config import LoginConfigFile, parse_config
from prism_control.api.login.keys import KeySet, verify
from prism_control.api.login.person import identify
from prism_control.api.login.provider import PendingError, Provider
from prism_control.api.login.service import LoginServicer
from prism_control.state.tokens import PutToken, TokenRow
from prism_daemon_base.caller import Role
from tests.rigs.fakes.identity_provider import (
    CLIENT,
    SECRET,
    IdentityProvider,
    identity_provider,
    write_login_config,
)
from tests.rigs.leader import CALL, Leader

Check = Callable[[object], Awaitable[dict[str, Any]]]


@pytest.fixture
def idp() -> Iterator[IdentityProvider]:
    with identity_provider() as made:
        yield made


@pytest.fixture
def client(idp: IdentityProvider, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Provider:
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)  # the public authorities take long to load
    (tmp_path / "secret").write_text(SECRET + "\n")
    table = {"issuer": idp.issuer, "client-id": CLIENT, "client-secret-file": "secret"}
    return Provider(parse_config(table, tmp_path))


@pytest.fixture
def check(idp: IdentityProvider, client: Provider) -> Check:
    """Verifies an ID token whose nonce must be `n`."""

    async def fetch() -> dict[str, Any]:
        return idp.answer("/realm/keys", {}, {})[1]

    return partial(verify, keys=KeySet(fetch), config=client.config, nonce="n")


async def test_a_token_with_a_wrong_claim_is_refused(idp: IdentityProvider, check: Check) -> None:
    assert (await check(idp.sign("n")))["email"] == "alice@example.org"
    for changes in (
        {"nonce": "other"},
        {"nonce": None},
        {"iss": "https://evil.example"},
        {"aud": "other"},
        {"aud": None},
        {"azp": "other", "aud": [CLIENT, "other"]},
        {"exp": 1},
        {"exp": int(time.time()) - 120},
        {"exp": None},
        {"iat": 4_000_000_000},
        {"sub": None},
    ):
        with pytest.raises(UnauthenticatedError):
            await check(idp.sign(**{"nonce": "n", **changes}))


async def test_a_token_with_another_signature_is_refused(
    idp: IdentityProvider, check: Check
) -> None:
    good = idp.sign("n")
    claims = jwt.decode(good, options={"verify_signature": False})
    header = {"kid": str(idp.key_id)}
    unsigned = jwt.encode(claims, None, "none", header)
    # Whoever knows the client's secret must not be able to make tokens.
    by_secret = jwt.encode(claims, SECRET * 3, "HS256", header)
    with identity_provider() as other:
        by_other = other.sign("n", iss=idp.issuer)
    body, _, signature = good.rpartition(".")
    damaged = f"{body}.{signature[:10]}{'A' if signature[10] != 'A' else 'B'}{signature[11:]}"
    for token in (unsigned, by_secret, by_other, damaged, "x", "", None, "a" * 100_000):
        with pytest.raises(UnauthenticatedError):
            await check(token)


async def test_a_new_key_is_fetched_but_not_for_each_unknown_one(
    idp: IdentityProvider, check: Check, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keys, "_REFRESH_INTERVAL_S", 3600)
    await check(idp.sign("n"))
    idp.rotate()
    with pytest.raises(UnauthenticatedError, match="key"):
        await check(idp.sign("n"))
    monkeypatch.setattr(keys, "_REFRESH_INTERVAL_S", 0)
    await check(idp.sign("n"))


async def test_a_withdrawn_key_is_refused_after_an_hour(
    idp: IdentityProvider, check: Check, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = idp.sign("n")
    await check(token)
    idp.rotate()
    monkeypatch.setattr(keys, "time", Mock(monotonic=lambda: time.monotonic() + 3601))
    with pytest.raises(UnauthenticatedError, match="key"):
        await check(token)


async def test_keys_that_cannot_sign_tokens_are_ignored() -> None:
    async def fetch() -> dict[str, Any]:
        return {"keys": [{"kty": "oct", "k": "YQ", "kid": "1", "alg": "HS256"}, 1, {"kty": "RSA"}]}

    with pytest.raises(UnauthenticatedError):
        await KeySet(fetch).find("1", "HS256")


@pytest.mark.parametrize("malformed", [{"kty": []}, {"kty": "RSA", "alg": "none"}])
async def test_a_malformed_key_does_not_hide_the_others(
    idp: IdentityProvider, client: Provider, malformed: dict[str, Any]
) -> None:
    async def fetch() -> dict[str, Any]:
        return {"keys": [malformed, *idp.answer("/realm/keys", {}, {})[1]["keys"]]}

    claims = await verify(idp.sign("n"), KeySet(fetch), client.config, "n")
    assert claims["email"] == "alice@example.org"


async def test_a_login_belongs_to_who_has_begun_it(idp: IdentityProvider, client: Provider) -> None:
    url = await client.make_url("http://127.0.0.1:1/callback", "state", "challenge")
    target = idp.login(url)
    assert target.startswith("http://127.0.0.1:1/callback?code=code-0&state=state")
    with pytest.raises(UnauthenticatedError, match="the code is invalid"):
        await client.redeem_code("code-0", "v" * 43, "http://127.0.0.1:1/callback", "challenge")


async def test_a_device_waits_for_the_person_whose_groups_can_be_in_the_user_info(
    idp: IdentityProvider, client: Provider
) -> None:
    assert (await client.start_device_login())["user_code"] == "ABCD-EFGH"
    with pytest.raises(PendingError):
        await client.redeem_device_code("device")
    idp.approved = True
    idp.claims = {"email": "alice@example.org"}
    idp.user_info = {"groups": ["ml"], "email": "other@example.org"}
    claims, _ = await client.redeem_device_code("device")
    assert claims["groups"] == ["ml"]
    assert claims["email"] == "alice@example.org"
    idp.user_info["sub"] = "2"
    with pytest.raises(IdentityProviderError):
        await client.redeem_device_code("device")


async def test_the_secret_is_sent_as_the_provider_wants_it(
    idp: IdentityProvider, client: Provider
) -> None:
    idp.auth_method = "client_secret_post"
    assert (await client.start_device_login())["user_code"] == "ABCD-EFGH"
    assert (await client.refresh("refresh"))[0]["sub"] == "1"


async def test_a_device_login_follows_the_dialect_of_its_provider(
    idp: IdentityProvider, client: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Keycloak demands PKCE, Entra refuses the secret, and Google renames a field."""
    forms: list[dict[str, str]] = []
    answer = idp.answer

    def strict(path: str, form: dict[str, str], headers: Any) -> tuple[int, dict[str, Any]]:
        if not form:
            return answer(path, form, headers)
        if headers["Authorization"] or "client_secret" in form:
            return 401, {"error": "invalid_client", "error_description": "AADSTS700025: public"}
        forms.append(form)
        if path.endswith("/token"):
            return 400, {"error": "slow_down"}
        if "code_challenge" not in form:
            return 400, {"error": "invalid_request", "error_description": "no code_challenge"}
        return 200, {"device_code": "device", "user_code": "A", "verification_url": "https://a"}

    monkeypatch.setattr(idp, "answer", strict)
    started = await client.start_device_login()
    assert started["verification_uri"] == "https://a"
    with pytest.raises(PendingError) as pending:
        await client.redeem_device_code(started["device_code"])
    assert pending.value.slow_down
    assert forms[-1]["device_code"] == "device"
    assert create_s256_code_challenge(forms[-1]["code_verifier"]) == forms[-2]["code_challenge"]


async def test_only_a_refresh_may_lack_an_id_token(
    idp: IdentityProvider, client: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idp, "_answer_token", lambda _: (200, {"access_token": "access"}))
    idp.user_info = {"groups": ["ml"]}
    assert await client.refresh("refresh") == ({"sub": "1", "groups": ["ml"]}, "refresh")
    with pytest.raises(UnauthenticatedError):
        await client.redeem_device_code("device")


def test_groups_that_the_provider_has_left_out_are_not_taken_for_none(client: Provider) -> None:
    with pytest.raises(PermissionDeniedError, match="has left out your groups"):
        identify(client.config, {"sub": "1", "_claim_names": {"groups": "src1"}})


async def test_a_login_uses_no_token_of_the_one_before(
    idp: IdentityProvider, client: Provider
) -> None:
    idp.claims = {}
    idp.user_info = {"groups": ["ml"]}
    assert (await client.refresh("refresh"))[0]["groups"] == ["ml"]
    idp.token_fields = {"access_token": "another"}
    with pytest.raises(IdentityProviderError, match="status 401"):
        await client.refresh("refresh")
    with_token = [path for path, header in idp.authorizations if header == "Bearer access"]
    assert with_token == ["/realm/userinfo"]


@pytest.mark.parametrize(
    "fields",
    [
        {"padding": "x" * 600_000},
        {"expires_in": "soon"},
        {"expires_in": [1]},
        {"expires_in": float("inf")},
        {"token_type": 1},
    ],
    ids=lambda fields: str(fields)[:24],
)
async def test_a_large_or_invalid_answer_is_an_error_of_the_provider(
    idp: IdentityProvider, client: Provider, fields: dict[str, Any]
) -> None:
    idp.claims = {}
    idp.token_fields = fields
    with pytest.raises(IdentityProviderError):
        await client.refresh("refresh")


async def test_a_provider_that_hangs_costs_a_bounded_time_and_few_calls(
    idp: IdentityProvider, client: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(provider, "_TIMEOUT_S", 0.3)
    monkeypatch.setattr(call_queue, "_CALLS_MAX", 2)
    monkeypatch.setattr(call_queue, "_WAIT_S", 0)
    idp.hangs.set()
    outcomes = await asyncio.gather(
        *(client.refresh("refresh") for _ in range(3)), return_exceptions=True
    )
    assert list(map(type, outcomes)) == [*[IdentityProviderError] * 2, TooManyCallsError]
    idp.hangs.clear()
    monkeypatch.setattr(provider, "_TIMEOUT_S", 20)
    assert (await client.refresh("refresh"))[0]["sub"] == "1"


async def test_a_person_has_few_logins_and_expired_ones_are_removed(
    idp: IdentityProvider, tmp_path: Path
) -> None:
    leader = Leader()
    leader.run(
        PutToken(TokenRow("tk-0", "root", Role.OPERATOR, "", b"0")),
        PutToken(
            TokenRow(
                id="tk-1",
                name="bob@example.org#1",
                role=Role.USER,
                project="",
                digest=b"1",
                create_ms=0,
                expire_ms=1,
            )
        ),
        PutToken(
            TokenRow(
                id="tk-2",
                name="carol@example.org#1",
                role=Role.USER,
                project="",
                digest=b"2",
                create_ms=0,
                expire_ms=2**50,
            )
        ),
    )
    idp.claims["groups"] = ["platform"]
    servicer = LoginServicer(leader.api, LoginConfigFile(write_login_config(idp, tmp_path)))

    async def log_in(**proof: Any) -> str:
        return (await servicer.FinishLogin(login_pb2.FinishLoginRequest(**proof), CALL)).token.id

    made = [await log_in(refresh_token="refresh") for _ in range(11)]
    assert list(leader.machine.tokens.rows) == ["tk-0", "tk-2", *made[1:]]
    for proof in ({}, {"device_code": "a\nb"}, {"authorization": {"code": "c"}}):
        with pytest.raises(InvalidArgumentError):
            await log_in(**proof)


@pytest.mark.parametrize(("line", "minutes"), [("", 480), ("session-minutes = 1440", 1440)])
async def test_a_login_expires_after_the_minutes_of_a_session(
    idp: IdentityProvider, tmp_path: Path, line: str, minutes: int
) -> None:
    leader = Leader()
    path = write_login_config(idp, tmp_path)
    leader.run(PutToken(TokenRow("tk-0", "root", Role.OPERATOR, "", b"0")))
    idp.claims["groups"] = ["platform"]
    servicer = LoginServicer(leader.api, LoginConfigFile(path))
    request = login_pb2.FinishLoginRequest(refresh_token="refresh")
    await servicer.FinishLogin(request, CALL)
    path.write_text(line + path.read_text())
    token = (await servicer.FinishLogin(request, CALL)).token
    left_s = leader.machine.tokens.rows[token.id].expire_ms / 1000 - time.time()
    assert left_s == pytest.approx(60 * minutes, abs=30)
