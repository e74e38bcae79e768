"""Secrets on the disks of control nodes: encrypted, also after restarts with other keys."""

import base64
import os
import re
import secrets
import shutil
from pathlib import Path

from prism.cluster.v1 import cluster_pb2

from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode, logs_on_failure
from tests.rigs.programs import run_prismd
from tests.rigs.runbooks import commands, run
from tests.rigs.waiting import wait_for

#: Where the package has the keys.
PATH = "/etc/prism/secrets.key"
OLD = base64.b64encode(os.urandom(32)).decode()
NEW = base64.b64encode(os.urandom(32)).decode()
OTHER = base64.b64encode(os.urandom(32)).decode()
_VERSION_1 = "from prism_control.state import commands\ncommands.VERSION = 1"
_STORES_PLAIN_TEXT = """
from prism_control.encoding.secret_cipher import SecretCipher
SecretCipher.is_ready = lambda self: True
"""


def files_with(directory: Path, text: str) -> list[str]:
    files = [path for path in directory.rglob("*") if path.is_file()]
    assert any(path.stat().st_size > 0 for path in files)
    return [str(path) for path in files if text.encode() in path.read_bytes()]


def test_secrets_are_encrypted_on_the_disk_and_survive_a_new_key(tmp_path: Path) -> None:
    value, password = (secrets.token_hex(16) for _ in range(2))
    key = tmp_path / "key"
    key.touch(mode=0o600)
    key.write_text(OLD)
    with Cluster(tmp_path / "nodes", 1, f"--secrets-key={key}") as made:
        (node,) = made.nodes

        def restart(*lines: str) -> None:
            node.stop()
            key.write_text("\n".join(lines))
            node.start().wait_ready()

        node.call("CreateSecret", name="KEY", value=value)
        node.call("Login", registry="ghcr.io", username="me", password=password)
        assert files_with(node.data, "ghcr.io")
        assert files_with(node.data, value) == files_with(node.data, password) == []

        restart(NEW, OLD)
        # The two may be encrypted in different rounds.
        counts = re.compile(r"encrypted (\d) secrets and passwords")
        wait_for("the new key", lambda: sum(map(int, counts.findall(node.log))) == 2)
        # Only the same value is accepted without `replace`. So this node can decrypt it.
        node.call("CreateSecret", name="KEY", value=value)
        assert node.reason("CreateSecret", name="KEY", value=password) == "ALREADY_EXISTS"

        restart(OTHER)
        wait_for("a warning", lambda: "2 secrets and passwords" in str(node.cluster().warnings))
        wait_for("their names", lambda: "secret KEY, login for ghcr.io" in node.log)
        # The runbook finds the missing key by its name.
        key.write_text(NEW + "\n")
        (name,) = run([commands("If the key is lost")[0].replace(PATH, str(key))], tmp_path).split()
        assert f"lacks the key {name}" in str(node.cluster().warnings)
        assert node.reason("CreateSecret", name="SECOND", value=value) == "SECRETS_KEY_MISSING"
        node.call("CreateSecret", name="KEY", value=value, replace=True)
        assert files_with(node.data, value) == []
        assert value not in node.log


def test_a_cluster_without_a_key_makes_one_that_all_members_get(tmp_path: Path) -> None:
    value = secrets.token_hex(16)
    backup = tmp_path / "backup"
    with Cluster(tmp_path / "nodes", 1) as made:
        first = made.control
        first.call("CreateSecret", name="KEY", value=value)
        for name in ("n2", "n3"):
            made.nodes.append(ControlNode(tmp_path / name, name, [f"--join={first.raft}"]).start())
        made.wait_healthy()
        for node in made.nodes[1:]:
            wait_for("its key", (node.data / "tls/secrets.key").exists)
        learner = cluster_pb2.CONTROL_NODE_ROLE_LEARNER
        wait_for(
            "all vote", lambda: all(it.role != learner for it in first.cluster().control_nodes)
        )
        leader = made.nodes[1]
        leader.take_lead()
        # Only the same value is accepted without `replace`. So the new leader can decrypt it.
        leader.call("CreateSecret", name="KEY", value=value)
        backup.write_bytes(b"".join(part.data for part in leader.call("Backup")))
    (key,) = {(node.data / "tls/secrets.key").read_bytes() for node in made.nodes}
    for text in (value.encode(), key.strip(), base64.b64decode(key)):
        assert text not in backup.read_bytes()
    assert files_with(tmp_path, value) == []

    fresh = ControlNode(tmp_path / "fresh", "fresh")
    flags = (f"--data-dir={fresh.data}", f"--raft={fresh.raft}", f"--api={fresh.api}")
    run_prismd("restore", f"--from={backup}", "--name=fresh", *flags)
    shutil.copytree(leader.data / "tls", fresh.data / "tls")
    with logs_on_failure(fresh):
        fresh.start().wait_ready()
        assert fresh.reason("CreateSecret", name="KEY", value="other") == "ALREADY_EXISTS"
        fresh.call("CreateSecret", name="KEY", value=value)


def test_plain_secrets_are_encrypted_when_the_last_member_is_upgraded(tmp_path: Path) -> None:
    value = secrets.token_hex(16)
    old = f"{_VERSION_1}\n{_STORES_PLAIN_TEXT}"
    with Cluster(tmp_path, 1, prelude=old) as made:
        node = made.control
        node.call("CreateSecret", name="KEY", value=value)
        assert files_with(node.data, value)
        node.stop()
        node.program = ControlNode(tmp_path, "new").program
        node.start().wait_ready()
        wait_for("the encryption", lambda: "encrypted 1 secrets and passwords" in node.log)
        node.call("CreateSecret", name="KEY", value=value)


def test_a_cluster_that_cannot_make_its_key_yet_stores_no_plain_text(tmp_path: Path) -> None:
    value = secrets.token_hex(16)
    no_wait = "from prism_control.calls import context\ncontext._VERSION_WAIT_S = 0"
    with Cluster(tmp_path, 1, prelude=f"{_VERSION_1}\n{no_wait}") as made:
        node = made.control
        assert node.reason("CreateSecret", name="KEY", value=value) == "SECRETS_KEY_MISSING"
        login = {"registry": "ghcr.io", "username": "me", "password": value, "all_projects": True}
        assert node.reason("Login", **login) == "SECRETS_KEY_MISSING"
        assert files_with(node.data, value) == []
