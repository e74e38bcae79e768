"""Credentials for image registries in the replicated state."""

from __future__ import annotations

from prism_control.state import commands as c
from prism_control.state.projects import NO_QUOTA, CreateProject, DeleteProject
from prism_control.state.results import Applied, RefusalKind, Refused
from prism_control.state.secret_handlers import LOGINS_MAX, PROJECT_LOGINS_MAX
from prism_control.state.secrets import RegistryLogin
from tests.rigs.state_builders import Driver


def set_login(registry: str, password: str = "secret") -> c.SetRegistryLogin:
    return c.SetRegistryLogin(RegistryLogin(registry, "me", password))


def test_projects_have_logins_of_their_own() -> None:
    driver = Driver()
    of_project = c.SetRegistryLogin(RegistryLogin("b.example", "they", "x", project="evals"))
    refused = driver.run_one(of_project)
    assert isinstance(refused, Refused)
    assert refused.kind is RefusalKind.NOT_FOUND
    driver.run(CreateProject("r-1", "evals", NO_QUOTA, 1), set_login("b.example"), of_project)
    assert [each.username for each in driver.machine.registry_logins()] == ["me"]
    assert [each.username for each in driver.machine.registry_logins("evals")] == ["they"]
    driver.run_one(c.RemoveRegistryLogin("b.example"))
    assert driver.machine.registry_logins() == []
    assert set(driver.machine.logins_by_project()) == {"evals"}
    # A later project of the same name may belong to other people.
    driver.run(DeleteProject("evals"), CreateProject("r-2", "evals", NO_QUOTA, 1))
    assert driver.machine.registry_logins("evals") == []


def test_each_project_and_the_cluster_have_a_limit_of_logins() -> None:
    driver = Driver()
    driver.run(*(CreateProject(name, name, NO_QUOTA, 1) for name in ("a", "b")))

    def add(project: str, number: int) -> object:
        login = RegistryLogin(f"r{number}", "me", "x", project=project)
        return driver.run_one(c.SetRegistryLogin(login))

    results = [add("a", number) for number in range(PROJECT_LOGINS_MAX + 1)]
    assert [isinstance(each, Refused) for each in results] == [False] * PROJECT_LOGINS_MAX + [True]
    assert add("b", 0) == Applied()
    assert {add("", number) for number in range(LOGINS_MAX)} == {Applied()}
    assert isinstance(add("", LOGINS_MAX), Refused)
    assert driver.run_one(set_login("r0", "new")) == Applied()
