"""Templates that E2B's SDKs build, on a real cluster."""

import hashlib
import io
import tarfile
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psutil
import pytest

from prism_client import Prism
from tests import needs
from tests.integration.gateway.hostile_requests import watched
from tests.integration.gateway.templates import BASE, build, create
from tests.rigs.archives import hostile_xz
from tests.rigs.gateway import GatewayClient, run_gateway
from tests.rigs.shared import Project
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes
#: Each adds an instruction to its templates.
_HOSTILE_IMAGES = {
    "pattern:1": f"FROM shell:1\nONBUILD COPY --exclude={'**a' * 6}b . /x",
    "download:1": "FROM shell:1\nONBUILD ADD http://127.0.0.1:1/x /x",
    "clone:1": "FROM shell:1\nONBUILD ADD https://127.0.0.1:1/x.git /x",
}


def _build_images(project: Project, directory: Path, images: Mapping[str, str]) -> None:
    with project.blocking_client() as prism:
        for name, text in images.items():
            (directory / "Dockerfile").write_text(text)
            prism.build(directory, name)


@pytest.fixture(scope="module", autouse=True)
def _base(gateway_project: Project, tmp_path_factory: pytest.TempPathFactory) -> None:
    _build_images(gateway_project, tmp_path_factory.mktemp("base"), {"shell:1": BASE})


@pytest.fixture(scope="module")
def _hostile_images(gateway_project: Project, tmp_path_factory: pytest.TempPathFactory) -> None:
    _build_images(gateway_project, tmp_path_factory.mktemp("hostile"), _HOSTILE_IMAGES)


def notes() -> bytes:
    """Return an archive with the file notes/a.txt."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        entry = tarfile.TarInfo("notes/a.txt")
        entry.size = 5
        archive.addfile(entry, io.BytesIO(b"hello"))
    return buffer.getvalue()


def upload(gateway: GatewayClient, template: str, archive: bytes) -> dict[str, Any]:
    """Upload an archive as the SDKs do, and return the step that copies its directory `notes`."""
    files_hash = hashlib.sha256(template.encode()).hexdigest()
    expected = gateway.api("GET", f"/templates/{template}/files/{files_hash}")
    url = urlsplit(expected.json["url"])
    assert expected.json["present"] is False
    assert url.netloc == gateway.address
    assert gateway.request("PUT", url.path, archive).status == 200
    assert gateway.request("PUT", f"{url.path}x", b"x").status == 403
    return {"type": "COPY", "args": ["notes", "notes", "", ""], "filesHash": files_hash}


def test_template_has_the_files_and_starts_its_program(
    gateway_project: Project, gateway: GatewayClient
) -> None:
    template = create(gateway, "team/notes:v1")
    steps = [
        upload(gateway, "team/notes", notes()),
        {"type": "ENV", "args": ["WORD", "from $HOME"]},
        {"type": "RUN", "args": ['echo "$(whoami) $(cat notes/a.txt)" > by-user']},
        {"type": "RUN", "args": ["touch /by-root", "root"]},
        {"type": "WORKDIR", "args": ["/app"]},
    ]
    recipe = {"steps": steps, "startCmd": "touch ready; sleep 100", "readyCmd": "test -e ready"}
    status = build(gateway, template, **recipe)
    assert status["status"] == "ready", status
    assert gateway.api("GET", "/templates/aliases/team/notes:v1").status == 200
    sandbox = gateway.create(templateID="team/notes:v1")
    found = sandbox.run("pwd; cat ~/by-user; ls ready /by-root")
    assert found == (0, "/app\nuser hello\n/by-root\nready\n")
    by_id = gateway.create(templateID=f"team/notes:{template.rpartition('/')[2]}")
    assert by_id.run("cat ~/by-user") == (0, "user hello\n")
    described = gateway.api("GET", f"/sandboxes/{sandbox.id}").json
    assert described["templateID"] == "team/notes:v1"
    assert described["memoryMB"] == 512

    tags = {"target": "team/notes:v1", "tags": ["stable", "default"]}
    tagged = gateway.api("POST", "/templates/tags", tags).json
    assert tagged == {"tags": ["stable", "default"], "buildID": template.rpartition("/")[2]}
    listed = gateway.api("GET", "/templates/team/notes/tags").json
    assert {each["tag"] for each in listed} == {"v1", "stable", "default"}
    [found] = gateway.api("GET", "/v2/templates").json
    assert found["templateID"] == "team/notes"
    assert found["memoryMB"] == 512
    removed = {"name": "team/notes", "tags": ["stable"]}
    assert gateway.api("DELETE", "/templates/tags", removed).status == 204
    assert len(gateway.api("GET", "/templates/team/notes/tags").json) == 2
    assert gateway.api("DELETE", "/templates/team/notes:v1").status == 204
    assert gateway.api("GET", "/templates/aliases/team/notes:v1").status == 404
    assert gateway.api("GET", "/templates/aliases/team/notes").status == 200

    steps = [{"type": "RUN", "args": ["true"]}, {"type": "RUN", "args": ["echo why; exit 3"]}]
    failing = create(gateway, "failing")
    status = build(gateway, failing, steps=steps)
    assert status["status"] == "error"
    assert status["reason"]["step"] == "2"
    assert "status 3: why" in status["reason"]["message"]
    output = [each["message"] for each in status["logEntries"]]
    assert output[1:] == ["[1/2] RUN true", "[2/2] RUN echo why; exit 3", "why"]
    with run_gateway(gateway_project.api) as other:
        # The gateway with the build writes its record when the process of the build has ended.
        wait_for("the record", lambda: other.api("GET", f"{failing}/status").json == status)


def test_an_unknown_template_is_never_looked_for_in_a_registry(gateway: GatewayClient) -> None:
    # A pull would end with another status, and with the name of the registry.
    for name in ("nothing", "shell:2", "localhost:1/shell:1", "no name"):
        answer = gateway.api("POST", "/v2/sandboxes", {"templateID": name})
        assert answer.status == 404
        assert "does not exist" in answer.json["message"]
    child = create(gateway, "child")
    assert gateway.api("POST", f"/v2{child}", {"fromTemplate": "nothing"}).status == 404


def test_metadata_name_the_image_if_the_operator_says_so(gateway_project: Project) -> None:
    with run_gateway(gateway_project.api, "--e2b-image-key=job/image") as gateway:
        fields = {"metadata": {"job/image": "shell:1"}}
        assert gateway.create(**fields).run("head -1 /bin/bash") == (0, "#!/bin/sh\n")
        both = gateway.api("POST", "/v2/sandboxes", {"templateID": "shell:1", **fields})
        assert both.status == 400


@pytest.mark.usefixtures("_hostile_images")
def test_hostile_templates_neither_stop_the_gateway_nor_fill_its_memory(
    gateway: GatewayClient,
) -> None:
    pattern = create(gateway, "pattern")
    archive = create(gateway, "archive")
    copy = upload(gateway, "pattern", notes())
    unpack = upload(gateway, "archive", hostile_xz())
    values = {"A": "x" * 1000, "B": "$A" * 300, "C": "$B" * 1000}
    growing = [{"type": "ENV", "args": pair} for pair in values.items()]
    with watched(gateway):
        assert build(gateway, pattern, fromImage="pattern:1", steps=[copy])["status"] == "ready"
        assert "Memory usage limit" in build(gateway, archive, steps=[unpack])["reason"]["message"]
        assert build(gateway, create(gateway, "variables"), steps=growing)["status"] == "error"


@pytest.mark.parametrize("image", ["download:1", "clone:1"])
@pytest.mark.usefixtures("_hostile_images")
def test_gateway_downloads_nothing_for_a_template(gateway: GatewayClient, image: str) -> None:
    status = build(gateway, create(gateway, "fetching"), fromImage=image)
    assert "use RUN" in status["reason"]["message"]


def test_killed_build_leaves_no_sandboxes(gateway_project: Project, gateway: GatewayClient) -> None:
    # A build reports its result before its process ends.
    workers = psutil.Process(gateway.pid).children
    wait_for("the end of earlier builds", lambda: not workers())
    template = create(gateway, "killed")
    steps = [{"type": "RUN", "args": ["echo begins; sleep 1000"]}]

    def has_begun() -> bool:
        log = gateway.api("GET", f"{template}/status").json["logEntries"]
        return any(each["message"] == "begins" for each in log)

    with ThreadPoolExecutor() as threads:
        status = threads.submit(build, gateway, template, steps=steps)
        wait_for("the command", has_begun)
        (worker,) = workers()
        worker.kill()
    assert "no memory left" in status.result()["reason"]["message"]
    with Prism(gateway_project.api) as prism:
        left = prism.sandboxes(labels={"e2b/build": template.rpartition("/")[2]})
    assert {each.state for each in left} <= {"DELETING", "DELETED"}
