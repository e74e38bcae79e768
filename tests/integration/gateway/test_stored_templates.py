"""Templates that only the object store has, because their node group has returned to zero."""

import shutil
from pathlib import Path

import pytest

from prism_client import Prism
from tests import needs
from tests.integration.gateway.templates import BASE, build, create
from tests.rigs import control_node
from tests.rigs.cluster import Cluster
from tests.rigs.fakes.object_store import run_object_store
from tests.rigs.gateway import run_gateway
from tests.rigs.image_builder import busybox_image
from tests.rigs.programs import environment, prismctl
from tests.rigs.waiting import wait_for

pytestmark = needs.root
_GROUP = {
    "name": "cpu",
    "provider": "local",
    "options": {"runtime": "namespaces"},
    "idle": {"seconds": 60},
}


@pytest.mark.usefixtures("local_nodes")
def test_a_template_outlives_all_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    archive = shutil.make_archive(str(tmp_path / "app"), "tar", busybox_image(tmp_path / "app"))
    (tmp_path / "context").mkdir()
    (tmp_path / "context" / "Dockerfile").write_text(BASE)
    with run_object_store() as store:
        # The agents of the group get the environment of the control node.
        variables = environment() | {"PRISM_OBJECT_STORE": store.url}
        monkeypatch.setattr(control_node, "environment", lambda *_: variables)
        with Cluster(tmp_path / "control", 1, "--copies=1") as made:
            (node,) = made.nodes

            def is_at_zero() -> bool:
                return not node.call("GetNodeGroup", name="cpu").instances

            def return_to_zero() -> None:
                leaving = {**_GROUP, "nodes_max": 0, "idle": {"nanos": 1_000_000}}
                node.call("UpdateNodeGroup", group=leaving)
                wait_for("all leave", is_at_zero)
                node.call("UpdateNodeGroup", group={**_GROUP, "nodes_max": 1})

            node.call("CreateNodeGroup", group={**_GROUP, "nodes_max": 1})
            try:
                with Prism(node.api, request_timeout=60) as prism, run_gateway(node.api) as gateway:
                    with prism.create():
                        prismctl(node.api, "image", "import", archive, "busybox:1")
                    prism.build(tmp_path / "context", "shell:1")
                    steps = [{"type": "RUN", "args": ["echo kept > /note", "root"]}]
                    status = build(gateway, create(gateway, "notes"), steps=steps)
                    assert status["status"] == "ready", status
                    prism.connect(f"build-{status['buildID']}").delete()  # its record
                    return_to_zero()

                    # No node can say which tags it has.
                    assert gateway.api("DELETE", "/templates/notes").status == 503
                    with prism.create():
                        [found] = gateway.api("GET", "/v2/templates").json
                    assert found["templateID"] == "notes"
                    assert found["memoryMB"] == 512
                    assert found["createdAt"] > "2020"
                    return_to_zero()

                    sandbox = gateway.create(templateID="notes")
                    assert sandbox.run("cat /note") == (0, "kept\n")
                    [left] = (each for each in prism.sandboxes() if each.state == "READY")
                    prism.connect(left.id).delete()
                    assert gateway.api("DELETE", "/templates/notes").status == 204
                    assert "notes" not in prismctl(node.api, "image", "ls").stdout
            finally:
                node.call("UpdateNodeGroup", group={**_GROUP, "nodes_max": 0})
                for each in node.call("ListNodes").nodes:
                    node.call("DeleteNode", node=each.name, force=True)
                wait_for("all leave", is_at_zero)
