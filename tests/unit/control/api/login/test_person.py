"""Which role the claims of the identity provider give to a person."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from prism_contract.errors import InvalidArgumentError, PermissionDeniedError, StartupError
from prism_control.api.login.config import LoginConfigFile, parse_config
from prism_control.api.login.person import identify
from prism_daemon_base.caller import Role

TABLE: dict[str, Any] = {
    "issuer": "https://login.example.org",
    "client-id": "prism",
    "operators": ["platform"],
    "projects": {
        "default": {"viewers": ["staff"]},
        "ml": {"viewers": ["staff"], "users": ["ml"], "admins": ["ml-leads"]},
    },
}


def choose(claims: dict[str, Any], project: str = "", **changes: Any) -> tuple[Role, str]:
    config = parse_config({**TABLE, **changes}, Path())
    return identify(config, {"sub": "1", **claims}).choose(project)


def test_the_highest_role_of_all_groups_counts() -> None:
    assert choose({"groups": ["ml", "ml-leads", "staff"]}, "ml") == (Role.ADMIN, "ml")
    assert choose({"groups": ["staff", "ml"]}, "ml") == (Role.USER, "ml")
    assert choose({"groups": ["platform"]}, "ml") == (Role.OPERATOR, "")
    assert choose({"groups": ["staff", "ml"]}, "default") == (Role.VIEWER, "")
    # Without a wish, the default project comes first.
    assert choose({"groups": ["staff", "ml"]}) == (Role.VIEWER, "")
    assert choose({"groups": ["ml"]}) == (Role.USER, "ml")


@pytest.mark.parametrize(
    ("claims", "project"),
    [
        ({}, ""),
        ({"groups": ["others"]}, ""),
        ({"groups": ["ml"]}, "default"),
        ({"groups": ["ml"]}, "web"),
        ({"groups": {"ml": True}}, ""),
        ({"groups": "platform-team"}, ""),
    ],
)
def test_who_has_no_role_gets_no_token(claims: dict[str, Any], project: str) -> None:
    with pytest.raises(PermissionDeniedError, match="has no role"):
        choose(claims, project)


def test_a_claim_can_be_nested_or_a_text() -> None:
    nested = {"realm_access": {"roles": ["platform"]}}
    assert choose(nested, **{"roles-claim": "realm_access.roles"})[0] is Role.OPERATOR
    named = {"https://example.org/role": "platform"}
    assert choose(named, **{"roles-claim": "https://example.org/role"})[0] is Role.OPERATOR


def test_an_email_address_counts_only_if_the_provider_has_checked_it() -> None:
    changes = {"roles-claim": "email", "operators": ["root@example.org"]}
    claims = {"email": "root@example.org", "email_verified": True}
    assert choose(claims, **changes)[0] is Role.OPERATOR
    for no in (False, "false"):
        with pytest.raises(PermissionDeniedError):
            choose({**claims, "email_verified": no}, **changes)


@pytest.mark.parametrize(
    ("claims", "name"),
    [
        ({"email": "alice@example.org"}, "alice@example.org"),
        ({"email": "root@example.org", "email_verified": False}, "1@login.example.org"),
        # People can often choose this name. It must not be the address of somebody else.
        ({"preferred_username": "root@example.org"}, "root_example.org@login.example.org"),
        # Otherwise the audit log would show the name of a token, or of another project.
        ({"preferred_username": "ci"}, "ci@login.example.org"),
        ({"email": "ci"}, "ci@login.example.org"),
        ({"email": "a/b#c\n@example.org"}, "a_b_c_@example.org"),
    ],
)
def test_a_person_has_an_unmistakable_name(claims: dict[str, Any], name: str) -> None:
    config = parse_config(TABLE, Path())
    assert identify(config, {"sub": "1", **claims}).name == name


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"issuer": "http://login.example.org"}, "https://"),
        ({"client-id": ""}, "client-id"),
        ({"operator": ["platform"]}, "unknown field `operator`"),
        ({"operators": "platform"}, "at `operators`"),
        ({"projects": {"ml": {"operators": ["ml"]}}}, "unknown field `operators`"),
        ({"projects": {"../x": {}}}, "not a valid name"),
        ({"session-minutes": 100_000}, "session-minutes"),
        ({"session-minutes": 1441}, "session-minutes"),
        ({"session-minutes": 0}, "session-minutes"),  # such a token would never expire
        ({"loopback-uri": "http://example.org/"}, "own machine"),
        ({"loopback-uri": "http://localhost:180000/callback"}, "own machine"),
        ({"loopback-uri": "http://[::1/callback"}, "own machine"),
        ({"issuer": "https://login.example.org:realm"}, "valid URL"),
    ],
)
def test_mistakes_in_the_file_are_refused(change: dict[str, Any], problem: str) -> None:
    with pytest.raises(InvalidArgumentError, match=problem):
        parse_config({**TABLE, **change}, Path())


def test_a_changed_file_counts_at_once_unless_it_is_invalid(tmp_path: Path) -> None:
    path = tmp_path / "login.toml"
    with pytest.raises(StartupError, match="--login-config"):
        LoginConfigFile(path)
    text = 'issuer = "https://login.example.org"\nclient-id = "prism"\n'
    path.write_text(text)
    file = LoginConfigFile(path)
    first = file.current()
    assert file.current() is first
    path.write_text(text + 'operators = ["platform"]\n')
    changed = file.current()
    assert changed.operators == {"platform"}
    path.write_text("operators = [")
    assert file.current() is changed
    path.unlink()
    assert file.current() is changed


def test_a_file_that_could_not_be_read_counts_once_its_permissions_are_right(
    tmp_path: Path,
) -> None:
    path = tmp_path / "login.toml"
    text = 'issuer = "https://login.example.org"\nclient-id = "prism"\n'
    path.write_text(text + 'operators = ["former"]\n')
    file = LoginConfigFile(path)
    path.write_text(text)
    path.chmod(0o000)
    with patch.object(Path, "open", side_effect=PermissionError(13, "Permission denied")):
        assert file.current().operators == {"former"}
    path.chmod(0o600)
    assert not file.current().operators


def test_a_change_is_not_lost_if_reading_the_file_fails_once(tmp_path: Path) -> None:
    path = tmp_path / "login.toml"
    text = 'issuer = "https://login.example.org"\nclient-id = "prism"\n'
    path.write_text(text + 'operators = ["former"]\n')
    file = LoginConfigFile(path)
    path.write_text(text)
    with patch.object(Path, "open", side_effect=OSError(24, "Too many open files")):
        assert file.current().operators == {"former"}
    assert not file.current().operators
