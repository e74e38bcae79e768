"""Secrets in the replicated state."""

from __future__ import annotations

from prism_control.driver.replica import Replica
from prism_control.state import commands as c
from prism_control.state.machine import Machine
from prism_control.state.projects import NO_QUOTA, CreateProject, DeleteProject
from prism_control.state.results import Applied, Ok, RefusalKind, Refused
from prism_control.state.secret_handlers import SECRETS_MAX
from prism_control.state.secrets import (
    ENCRYPTED,
    TICKET_KEY,
    PutSecret,
    ReencryptSecret,
    RegistryLogin,
    RemoveSecret,
    SecretRow,
)
from prism_control.state.specs import SecretUse
from tests.rigs.state_builders import Driver, create, restored


def put(name: str, value: str = "hunter2", *, replace: bool = False) -> PutSecret:
    return PutSecret(SecretRow(name, value), replace)


def kind_of(result: object) -> RefusalKind:
    assert isinstance(result, Refused)
    return result.kind


def test_sandbox_needs_its_secrets_and_keeps_them() -> None:
    driver = Driver()
    command = create("sb-1", secrets=(SecretUse("KEY", "TOKEN"),))
    assert kind_of(driver.run_one(command)) is RefusalKind.NOT_FOUND
    driver.run(put("KEY"))
    command = create("sb-2", secrets=(SecretUse("KEY", "TOKEN"),))
    assert isinstance(driver.run_one(command), Ok)
    assert kind_of(driver.run_one(RemoveSecret("KEY"))) is RefusalKind.WRONG_STATE
    driver.run(c.DeleteSandbox("", b"", "sb-2"))
    assert driver.run_one(RemoveSecret("KEY")) == Applied()


def test_a_project_has_its_own_secrets() -> None:
    driver = Driver()
    assert kind_of(driver.run_one(put("evals/KEY"))) is RefusalKind.NOT_FOUND
    driver.run(CreateProject("r-1", "evals", NO_QUOTA, 1), put("KEY"), put("evals/KEY", "x"))
    results = driver.run(*(put(f"evals/K{number}") for number in range(SECRETS_MAX)))
    assert [isinstance(each, Refused) for each in results] == [False] * (SECRETS_MAX - 1) + [True]
    # A later project of the same name may belong to other people.
    driver.run(DeleteProject("evals"), CreateProject("r-2", "evals", NO_QUOTA, 1))
    assert [each.name for each in driver.machine.secrets()] == ["KEY"]


def test_a_secret_is_replaced_only_on_request() -> None:
    driver = Driver()
    assert driver.run(put("KEY"), put("KEY")) == (Applied(), Applied())
    assert kind_of(driver.run_one(put("KEY", "other"))) is RefusalKind.ALREADY_EXISTS
    driver.run(put("KEY", "other", replace=True))
    assert [each.value for each in driver.machine.secrets()] == ["other"]


def test_snapshots_have_all_texts_but_backups_only_encrypted_ones_and_logs_none() -> None:
    replica = Replica()
    encrypted = ENCRYPTED + "xyz"
    texts = {"a": "hunter2", "b": encrypted}
    items = (
        *(put(name, text) for name, text in texts.items()),
        *(c.SetRegistryLogin(RegistryLogin(name, "me", text)) for name, text in texts.items()),
        put(TICKET_KEY, encrypted),
    )
    assert "hunter2" not in repr(items), "commands can get into a log"
    replica.apply(1, c.encode(c.Proposal(1, items)))
    assert restored(replica.machine).secret("a").value == "hunter2"
    assert b"hunter2" not in b"".join(replica.backup())
    backup = Machine.from_snapshot(replica.backup())
    assert backup.secret("a").value == ""
    assert backup.secret(TICKET_KEY).value == ""
    assert backup.secret("b").value == encrypted
    assert [each.password for each in backup.registry_logins()] == [encrypted]


def test_another_encryption_does_not_undo_a_change() -> None:
    driver = Driver()
    driver.run(put("KEY"), c.SetRegistryLogin(RegistryLogin("ghcr.io", "me", "x")))
    updated_ms = driver.now_ms
    again = ReencryptSecret("KEY", "", updated_ms, "new")
    login = ReencryptSecret("", "ghcr.io", updated_ms, "new")
    driver.run(again, login, after_ms=5)
    assert driver.machine.secrets()[0] == SecretRow("KEY", "new", updated_ms)
    driver.run(
        put("KEY", "changed", replace=True),
        c.SetRegistryLogin(RegistryLogin("ghcr.io", "me", "changed")),
        after_ms=5,
    )
    driver.run(again, login)
    assert driver.machine.secrets()[0].value == "changed"
    assert driver.machine.registry_logins()[0].password == "changed"
    driver.run(RemoveSecret("KEY"), c.RemoveRegistryLogin("ghcr.io"), again, login)
    assert driver.machine.secrets() == driver.machine.registry_logins() == []


def test_the_hosts_of_a_secret_cannot_change_while_a_sandbox_uses_it() -> None:
    driver = Driver()
    secret = PutSecret(SecretRow("KEY", "hunter2", hosts=("api.example.org",)), replace=True)
    driver.run(secret)
    # The request was checked before the secret had a host. Its sandbox would get the value.
    stale = create("sb-1", secrets=(SecretUse("KEY", "KEY"),))
    assert kind_of(driver.run_one(stale)) is RefusalKind.WRONG_STATE
    command = create("sb-2", secrets=(SecretUse("KEY", "KEY", hosts=("api.example.org",)),))
    assert isinstance(driver.run_one(command), Ok)
    assert kind_of(driver.run_one(put("KEY", replace=True))) is RefusalKind.WRONG_STATE
    other = SecretRow("KEY", "other", hosts=("api.example.org",), header="X-Key: {}")
    assert driver.run_one(PutSecret(other, replace=True)) == Applied()
    driver.run(c.DeleteSandbox("", b"", "sb-2"))
    assert driver.run_one(put("KEY", replace=True)) == Applied()


def test_a_new_value_does_not_undo_a_restriction_that_was_committed_just_before() -> None:
    driver = Driver()
    driver.run(PutSecret(SecretRow("KEY", "hunter2", hosts=("api.example.org",))))
    late = PutSecret(SecretRow("KEY", "other"), replace=True, keeps_hosts=True)
    assert kind_of(driver.run_one(late)) is RefusalKind.WRONG_STATE
    assert [each.hosts for each in driver.machine.secrets()] == [("api.example.org",)]
