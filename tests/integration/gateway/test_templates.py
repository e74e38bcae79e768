"""Templates that E2B's SDKs build, on a real cluster."""

import asyncio
import hashlib
import io
import subprocess
import tarfile
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import urlsplit

import psutil
import pytest
import pytest_asyncio

from prism_client import AsyncPrism, Prism
from tests import needs
from tests.archives import hostile_xz
from tests.image_builder import busybox_image
from tests.integration import harness
from tests.integration.conftest import prismctl
from tests.integration.gateway.client import GatewayClient
from tests.integration.gateway.conftest import run_gateway, watched

pytestmark = needs.sandboxes
#: Templates need bash, which busybox does not have.
BASE = """FROM busybox:1
RUN printf '#!/bin/sh\\nexec sh "$@"\\n' > /bin/bash && chmod 755 /bin/bash
"""
_IMAGES = {
    "shell:1": BASE,
    "pattern:1": f"FROM shell:1\nONBUILD COPY --exclude={'**a' * 6}b . /x",
    "download:1": "FROM shell:1\nONBUILD ADD http://127.0.0.1:1/x /x",
    "clone:1": "FROM shell:1\nONBUILD ADD https://127.0.0.1:1/x.git /x",
}


@pytest_asyncio.fixture(scope="module", loop_scope="module", autouse=True)
async def base(
    cluster: harness.Cluster, gateway: GatewayClient, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Store the image shell:1, and images that add an instruction to their templates."""
    api = cluster.nodes[0].api
    directory = tmp_path_factory.mktemp("base")
    archive = directory / "busybox.tar"
    layout = busybox_image(directory / "layout")
    copy = [
        "skopeo",
        "copy",
        "-q",
        "--insecure-policy",
        f"oci:{layout}:latest",
        f"docker-archive:{archive}:busybox:1",
    ]
    await asyncio.to_thread(subprocess.run, copy, check=True)
    await asyncio.to_thread(prismctl, api, "image", "import", str(archive))
    async with AsyncPrism(api) as prism:
        for name, text in _IMAGES.items():
            (directory / "Dockerfile").write_text(text)
            await prism.build(directory, name)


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


def create(gateway: GatewayClient, name: str) -> str:
    """Create a template, and return the path of its build."""
    made = gateway.api("POST", "/v3/templates", {"name": name, "memoryMB": 512})
    assert made.status == 202, made.body
    return f"/templates/{made.json['templateID']}/builds/{made.json['buildID']}"


def build(gateway: GatewayClient, template: str, **recipe: Any) -> dict[str, Any]:
    """Start a build, and return its last status with all lines of the output."""
    started = gateway.api("POST", f"/v2{template}", {"fromImage": "shell:1", **recipe})
    assert started.status == 202, started.body
    status: dict[str, Any] = {}

    def has_ended() -> bool:
        status.update(gateway.api("GET", f"{template}/status").json)
        return status["status"] != "building"

    harness.wait_for("the build", has_ended)
    return status


def test_template_has_the_files_and_starts_its_program(
    cluster: harness.Cluster, gateway: GatewayClient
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
    with run_gateway(cluster.nodes[0].api) as other:
        # The gateway with the build writes its record when the process of the build has ended.
        harness.wait_for("the record", lambda: other.api("GET", f"{failing}/status").json == status)


def test_an_unknown_template_is_never_looked_for_in_a_registry(gateway: GatewayClient) -> None:
    # A pull would end with another status, and with the name of the registry.
    for name in ("nothing", "shell:2", "localhost:1/shell:1", "no name"):
        answer = gateway.api("POST", "/v2/sandboxes", {"templateID": name})
        assert answer.status == 404
        assert "does not exist" in answer.json["message"]
    child = create(gateway, "child")
    assert gateway.api("POST", f"/v2{child}", {"fromTemplate": "nothing"}).status == 404


def test_metadata_name_the_image_if_the_operator_says_so(cluster: harness.Cluster) -> None:
    with run_gateway(cluster.nodes[0].api, "--e2b-image-key=job/image") as gateway:
        fields = {"metadata": {"job/image": "shell:1"}}
        assert gateway.create(**fields).run("head -1 /bin/bash") == (0, "#!/bin/sh\n")
        both = gateway.api("POST", "/v2/sandboxes", {"templateID": "shell:1", **fields})
        assert both.status == 400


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
def test_gateway_downloads_nothing_for_a_template(gateway: GatewayClient, image: str) -> None:
    status = build(gateway, create(gateway, "fetching"), fromImage=image)
    assert "use RUN" in status["reason"]["message"]


def test_killed_build_leaves_no_sandboxes(cluster: harness.Cluster, gateway: GatewayClient) -> None:
    # A build reports its result before its process ends.
    workers = psutil.Process(gateway.pid).children
    harness.wait_for("the end of earlier builds", lambda: not workers())
    template = create(gateway, "killed")
    steps = [{"type": "RUN", "args": ["echo begins; sleep 1000"]}]

    def has_begun() -> bool:
        log = gateway.api("GET", f"{template}/status").json["logEntries"]
        return any(each["message"] == "begins" for each in log)

    with ThreadPoolExecutor() as threads:
        status = threads.submit(build, gateway, template, steps=steps)
        harness.wait_for("the command", has_begun)
        (worker,) = workers()
        worker.kill()
    assert "no memory left" in status.result()["reason"]["message"]
    with Prism(cluster.nodes[0].api) as prism:
        left = prism.sandboxes(labels={"e2b/build": template.rpartition("/")[2]})
    assert {each.state for each in left} <= {"DELETING", "DELETED"}
