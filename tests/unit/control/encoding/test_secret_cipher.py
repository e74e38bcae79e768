"""SecretCipher: keys, their replacement, and control nodes with different keys."""

import base64
from pathlib import Path

import pytest

from prism_contract.errors import StartupError, WrongStateError
from prism_control.encoding.secret_cipher import SecretCipher, login_name
from prism_control.encoding.secret_keys import GeneratedKeys, Keyring, read_keys
from prism_control.raft.types import Member
from prism_control.state.secrets import RegistryLogin

OLD = b"o" * 32
NEW = b"n" * 32
OTHERS = [Member(2, "node2", "", ""), Member(3, "node3", "", "")]


def cluster(keys: tuple[bytes, ...], *others: tuple[bytes, ...] | None) -> SecretCipher:
    """Return the cipher of a member that knows the keys of the others; None: they are not known."""
    cipher = SecretCipher(Keyring(keys))
    cipher.members = lambda: OTHERS[: len(others)]
    for member, known in zip(OTHERS, others, strict=False):
        if known is not None:
            cipher.record_keys(member.id, SecretCipher(Keyring(known)).key_ids)
    return cipher


def test_only_the_same_name_and_key_decrypt_a_value() -> None:
    cipher = SecretCipher(Keyring([OLD]))
    first, second = (cipher.encrypt("evals/KEY", "hunter2") for _ in range(2))
    assert first != second
    assert "hunter2" not in first
    assert cipher.decrypt("evals/KEY", first) == "hunter2"
    with pytest.raises(WrongStateError, match="corrupt"):
        cipher.decrypt("KEY", first)
    for other in (SecretCipher(Keyring([NEW])), SecretCipher()):
        with pytest.raises(WrongStateError, match="does not have the key"):
            other.decrypt("evals/KEY", first)


def test_a_login_and_a_secret_cannot_take_each_others_place() -> None:
    names = {login_name(RegistryLogin("a", "me", "x", project=each)) for each in ("", "a", "b")}
    assert len(names | {"a", "a/a", "b/a"}) == 6


def test_the_first_key_encrypts_and_all_decrypt() -> None:
    before = SecretCipher(Keyring([OLD])).encrypt("KEY", "hunter2")
    both = SecretCipher(Keyring([NEW, OLD]))
    assert both.decrypt("KEY", before) == "hunter2"
    assert SecretCipher(Keyring([NEW])).decrypt("KEY", both.encrypt("KEY", "hunter2")) == "hunter2"


def test_a_key_is_used_when_all_members_have_it() -> None:
    old, new = (SecretCipher(Keyring([key])).key_ids[0] for key in (OLD, NEW))
    for others, expected in (
        (((NEW, OLD), (OLD,)), old),
        (((NEW, OLD), (NEW, OLD)), new),
        (((OLD,), (OLD,)), old),
    ):
        cipher = cluster((NEW, OLD), *others)
        assert cipher.common_key() == expected
        assert cipher.encrypt("KEY", "x")[1:].startswith(expected)


@pytest.mark.parametrize("own", [(), (OLD,)])
def test_no_secret_is_stored_that_another_member_could_not_read(own: tuple[bytes, ...]) -> None:
    cipher = cluster(own, own, (NEW,))
    with pytest.raises(WrongStateError, match="node3 and this control node have different keys"):
        cipher.encrypt("KEY", "hunter2")
    assert "node3 and this" in cipher.describe_key_mismatch()
    assert cipher.common_key() == ""


def test_secrets_can_be_stored_while_a_member_is_down() -> None:
    cipher = cluster((OLD,), (OLD,), None)
    assert cipher.decrypt("KEY", cipher.encrypt("KEY", "hunter2")) == "hunter2"
    assert cipher.describe_key_mismatch() is None
    assert cipher.common_key() == ""  # so stored secrets are not encrypted again


def test_keys_are_lines_of_a_private_file(tmp_path: Path) -> None:
    path = tmp_path / "key"
    path.touch(mode=0o600)
    path.write_bytes(b"\n".join(map(base64.b64encode, (NEW, OLD))) + b"\n")
    assert read_keys(path) == (NEW, OLD)
    path.chmod(0o644)
    with pytest.raises(StartupError, match="chmod 600"):
        read_keys(path)


@pytest.mark.parametrize("text", ["", "hunter2", "%%%", base64.b64encode(OLD[:16]).decode()])
def test_an_invalid_file_is_refused_without_its_text(tmp_path: Path, text: str) -> None:
    path = tmp_path / "key"
    path.touch(mode=0o600)
    path.write_text(text)
    with pytest.raises(StartupError, match=r"^--secrets-key: ") as refused:
        read_keys(path)
    assert not text or text not in refused.value.message
    with pytest.raises(StartupError, match="openssl rand"):
        read_keys(tmp_path / "missing")


def test_a_key_is_generated_only_when_all_members_can_receive_it(tmp_path: Path) -> None:
    cipher = SecretCipher(Keyring((), GeneratedKeys(tmp_path)))
    with pytest.raises(WrongStateError, match="no key for secrets yet"):
        cipher.encrypt("KEY", "text")
    assert cipher.common_key() == ""
    cipher.may_generate = lambda: True
    assert cipher.needs_reencryption("text", cipher.common_key())
    stored = cipher.encrypt("KEY", "text")
    assert "text" not in stored
    cipher.store_generated_keys()
    # After a restart, a key of the operator takes over.
    later = SecretCipher(Keyring([bytes(32)], GeneratedKeys(tmp_path)))
    assert later.decrypt("KEY", stored) == "text"
    assert later.needs_reencryption(stored, later.common_key())


def test_the_advice_for_a_missing_key_names_the_file_that_is_in_use(tmp_path: Path) -> None:
    stored = SecretCipher(Keyring([OLD])).encrypt("KEY", "text")
    for given, file in (((), "tls/secrets.key"), ((NEW,), "--secrets-key")):
        cipher = SecretCipher(Keyring(given, GeneratedKeys(tmp_path)))
        cipher.record_unreadable([stored])
        assert file in str(cipher.explain_unreadable())
