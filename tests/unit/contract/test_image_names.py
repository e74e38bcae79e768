"""Image references mean the same as for Docker."""

import pytest

from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import (
    add_owner,
    parse_image,
    parse_registry,
    snapshot_name,
    split_owner,
)

DIGEST = "sha256:" + "0f" * 32


@pytest.mark.parametrize(
    ("reference", "complete", "short"),
    [
        ("python", "docker.io/library/python:latest", "python:latest"),
        ("index.docker.io/team/app", "docker.io/team/app:latest", "team/app:latest"),
        ("localhost/app", "localhost/app:latest", "localhost/app:latest"),
        ("localhost:5000/a/b", "localhost:5000/a/b:latest", "localhost:5000/a/b:latest"),
        ("[::1]:5000/a", "[::1]:5000/a:latest", "[::1]:5000/a:latest"),
        (f"app:v1@{DIGEST}", f"docker.io/library/app@{DIGEST}", f"app@{DIGEST}"),
        ("Team/app", "Team/app:latest", "Team/app:latest"),
        ("docker.io/a.b_c/d", "docker.io/a.b_c/d:latest", "docker.io/a.b_c/d:latest"),
        ("docker.io/a.b/c", "docker.io/a.b/c:latest", "docker.io/a.b/c:latest"),
    ],
)
def test_reference_is_completed_as_docker_does(reference: str, complete: str, short: str) -> None:
    name = parse_image(reference)
    assert str(name) == complete
    assert name.short == short
    assert parse_image(complete) == parse_image(short) == name


@pytest.mark.parametrize(
    "reference",
    [
        "", "../etc", "/etc", "-x", ".new", "a b", "é", "a//b", "a/", "a:", "a:b:c", "a@b",
        "Python", "a:-", "a" * 513, f"a@{DIGEST}0", "a:" + "t" * 129, "a/../b", "x.y:port/a",
        "a\n", "a:b\n", "https://docker.io/a",
    ],
)  # fmt: skip
def test_invalid_reference_is_refused_with_the_name_of_its_field(reference: str) -> None:
    with pytest.raises(InvalidArgumentError, match=r"^spec\.image: ") as caught:
        parse_image(reference, "spec.image")
    assert caught.value.field == "spec.image"


def test_address_of_a_registry_is_read_as_docker_writes_it() -> None:
    assert parse_registry("") == parse_registry("https://index.docker.io/v1/") == "docker.io"
    assert parse_registry("https://example.com:5000/v2/") == "example.com:5000"
    for address in ("ghcr.io/team", "ftp://x", "x:port", "a" * 600):
        with pytest.raises(InvalidArgumentError, match="HOST:PORT"):
            parse_registry(address)


@pytest.mark.parametrize(
    ("plain", "owned"),
    [
        ("python:3.12", "evals.17//python:3.12"),
        ("localhost:5000/a", "evals.17//localhost:5000/a"),
        (DIGEST, f"evals.17//{DIGEST}"),
        ("snapshot://ready", "snapshot://evals.17/ready"),
        ("", "evals.17//"),
    ],
)
def test_reference_with_an_owner_is_not_one_that_users_can_write(plain: str, owned: str) -> None:
    assert add_owner("evals.17", plain) == owned
    assert split_owner(owned) == ("evals.17", plain)
    assert add_owner("", plain) == plain
    assert split_owner(plain) == ("", plain)
    with pytest.raises(InvalidArgumentError):
        snapshot_name(owned) or parse_image(owned)
