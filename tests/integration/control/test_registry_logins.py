"""Credentials for private registries: from a client, through the cluster, to its agents."""

from pathlib import Path
from typing import Any

from prism_daemon_base.caller import Role
from tests.rigs.cluster import Cluster, fake_agent
from tests.rigs.image_builder import busybox_image
from tests.rigs.registry import PASSWORD, USER, run_registry, write_settings
from tests.rigs.tokens import bearer, create
from tests.rigs.waiting import wait_for


def test_projects_use_their_own_login_or_pull_with_that_of_the_cluster(tmp_path: Path) -> None:
    (tmp_path / "registry").mkdir()
    settings = tmp_path / "registries.toml"
    with (
        run_registry(tmp_path / "registry", needs_login=True) as registry,
        Cluster(tmp_path / "control", 1) as made,
    ):
        write_settings(settings, registry.address)
        image = registry.push(busybox_image(tmp_path / "layout"), "private:1")
        other = registry.push(busybox_image(tmp_path / "other", command=["x"]), "other:1")
        missing = f"{registry.address}/missing:1"
        login = {"registry": registry.address, "username": USER, "password": PASSWORD}
        (node,) = made.nodes
        secret = create(node, "operator", Role.OPERATOR)
        operator = bearer(secret)
        for name in ("red", "blue"):
            node.call("CreateProject", operator, name=name)
        red, blue, default = (
            bearer(create(node, "admin", Role.ADMIN, secret, name)) for name in ("red", "blue", "")
        )

        def pull(who: Any, image: str = image) -> str:
            return node.reason("PullImage", who, image=image)

        def push(who: Any) -> str:
            return node.reason("PushImage", who, image=image, target=f"{registry.address}/copy:1")

        # The agent gets this login with its registration, and the next one later.
        node.call("Login", red, **login)
        with fake_agent(tmp_path, "worker", made, f"--registries={settings}", metadata=operator):
            wait_for("the login of red", lambda: pull(red) == "")
            assert push(red) == ""
            assert pull(blue) == "IMAGE_DENIED"
            assert not node.call("ListLogins", blue).logins

            # A login without a project is only for the default project.
            node.call("Login", operator, **login)
            wait_for("the login of the default project", lambda: pull(default) == "")
            assert push(default) == ""
            assert pull(blue) == "IMAGE_DENIED"
            assert not node.call("ListLogins", blue).logins
            node.call("Logout", default, registry=registry.address)

            # The login of the cluster lets all projects pull, but only operators push.
            assert node.reason("Login", default, **login, all_projects=True) == "PERMISSION_DENIED"
            node.call("Login", operator, **login, all_projects=True)
            wait_for("the login of the cluster", lambda: pull(blue) == "")
            assert pull(blue, missing) == "IMAGE_NOT_FOUND"
            assert push(blue) == "IMAGE_DENIED"
            assert push(bearer(secret, "blue")) == ""
            assert [each.project for each in node.call("ListLogins", red).logins] == ["red", ""]

            backup = b"".join(part.data for part in node.call("Backup", operator))
            assert PASSWORD.encode() not in backup.replace(b"secrets", b"")  # the name of a table
            assert node.reason("Logout", blue, registry=registry.address) == "NOT_FOUND"
            assert node.reason("Logout", operator, registry=registry.address) == "NOT_FOUND"
            node.call("Logout", operator, registry=registry.address, all_projects=True)
            # A pull of a real image could still succeed, and then the node would have it.
            wait_for("the logout", lambda: pull(blue, missing) == "IMAGE_DENIED")
            assert pull(blue, other) == "IMAGE_DENIED"
