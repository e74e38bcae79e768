"""The provider `gcp`, called as the cluster calls it, with a simulated Compute Engine."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.clouds.schemas import check_google
from tests.rigs.fakes.cloud_service import Answer, Request, Service
from tests.rigs.node_provider import TLS, Provider, check_user_data

OPTIONS = {
    "project": "sandboxes-1",
    "zone": "europe-west4-a",
    "type": "n2-standard-16",
    "image": "node",
}
provider = Provider("gcp", OPTIONS)
succeed = provider.succeed
fail = provider.fail

ZONE = "projects/sandboxes-1/zones/europe-west4-a"


def error(status: int, reason: str, message: str) -> Answer:
    errors = [{"message": message, "domain": "global", "reason": reason}]
    return Answer(status, {"error": {"code": status, "message": message, "errors": errors}})


class ComputeEngine(Service):
    """One zone, and the metadata service of the machine of the control node."""

    def __init__(self) -> None:
        self.machines: dict[str, dict[str, Any]] = {}
        self.templates: dict[str, dict[str, Any]] = {
            "projects/sandboxes-1/global/instanceTemplates/gpus": {
                "machineType": "zones/europe-west4-a/machineTypes/g2-standard-8"
            }
        }
        self.token = "token"
        #: The answer to each start, or the error with which each one ends later.
        self.refusal: Answer | None = None
        self.late_error: dict[str, Any] | None = None
        self._operations: dict[str, str] = {}

    def answer(self, request: Request) -> Answer:
        if "Metadata-Flavor" in request.headers:
            return self._metadata(request.path)
        answer = self._compute(request)
        check_google(request, answer)
        return answer

    def _compute(self, request: Request) -> Answer:
        if request.headers["Authorization"] != "Bearer token":
            return error(401, "authError", "Request had invalid authentication credentials.")
        path = request.path.removeprefix("/compute/v1/")
        if path in self.templates:
            return Answer(200, {"properties": self.templates[path]})
        if not path.startswith(f"{ZONE}/"):
            return error(404, "notFound", f"The resource '{path}' was not found")
        match request.method, path.removeprefix(f"{ZONE}/").split("/"):
            case "GET", ["instances"]:
                return self._list(request.parameters)
            case "POST", ["instances"]:
                return self._insert(request)
            case "DELETE", ["instances", name]:
                return self._delete(name)
            case "POST", ["operations", name, "wait"]:
                return self._wait(name)
        raise AssertionError(request)

    def _metadata(self, path: str) -> Answer:
        answers: dict[str, Any] = {
            "/": "computeMetadata/",
            "/computeMetadata/v1/project/project-id": "control",
            "/computeMetadata/v1/universe/universe-domain": "googleapis.com",
            "/computeMetadata/v1/instance/service-accounts/default/": {
                "email": "prism@example.org",
                "scopes": ["cloud-platform"],
                "aliases": ["default"],
            },
            "/computeMetadata/v1/instance/service-accounts/default/token": {
                "access_token": self.token,
                "expires_in": 3000,
                "token_type": "Bearer",
            },
        }
        kind = "application/json" if isinstance(answers[path], dict) else "application/text"
        return Answer(200, answers[path], {"Metadata-Flavor": "Google", "Content-Type": kind})

    def _list(self, parameters: dict[str, str]) -> Answer:
        """List two machines at a time. What is removed vanishes after it was listed."""
        terms = re.findall(r'\(labels\.([\w-]+) = "([^"]*)"\)', parameters["filter"])
        understood = " ".join(f'(labels.{key} = "{value}")' for key, value in terms)
        assert understood == parameters["filter"]
        assert parameters["fields"] == "items(name,status),nextPageToken"
        labels = dict(terms).items()
        machines = self.machines
        found = sorted(name for name in machines if labels <= machines[name]["labels"].items())
        begin = int(parameters.get("pageToken", 0))
        page = found[begin : begin + 2]
        items = [{"name": name, "status": machines[name]["status"]} for name in page]
        if len(found) > begin + 2:
            return Answer(200, {"items": items, "nextPageToken": str(begin + 2)})
        for name, each in list(machines.items()):
            if each["status"] == "STOPPING":
                del machines[name]
        return Answer(200, {"items": items} if items else {})

    def _insert(self, request: Request) -> Answer:
        content = request.content
        if template := request.parameters.get("sourceInstanceTemplate"):
            content = {**self.templates[template], **content}
        name = content["name"]
        if self.refusal:
            return self.refusal
        if name in self.machines:
            text = f"The resource '{ZONE}/instances/{name}' already exists"
            return error(409, "alreadyExists", text)
        self.machines[name] = {**content, "status": "PROVISIONING"}
        return self._operation(name)

    def _operation(self, name: str) -> Answer:
        operation = f"operation-{len(self._operations)}"
        self._operations[operation] = name
        return Answer(200, {"kind": "compute#operation", "name": operation, "status": "RUNNING"})

    def _wait(self, operation: str) -> Answer:
        name = self._operations[operation]
        answer = {"kind": "compute#operation", "name": operation, "status": "DONE"}
        if self.late_error:
            del self.machines[name]
            return Answer(200, {**answer, "error": {"errors": [self.late_error]}})
        self.machines[name]["status"] = "RUNNING"
        return Answer(200, answer)

    def _delete(self, name: str) -> Answer:
        if name not in self.machines:
            return error(404, "notFound", f"The resource '{ZONE}/instances/{name}' was not found")
        self.machines[name]["status"] = "STOPPING"
        return self._operation(name)


@pytest.fixture(autouse=True)
def cloud(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[ComputeEngine]:
    for name in [name for name in os.environ if name.startswith(("GOOGLE_", "GCE_", "GCLOUD"))]:
        monkeypatch.delenv(name)
    service = ComputeEngine()
    with service.run():
        host = service.address.removeprefix("http://")
        monkeypatch.setenv("CLOUDSDK_CONFIG", str(tmp_path))
        monkeypatch.setenv("GCE_METADATA_HOST", host)
        monkeypatch.setenv("GCE_METADATA_IP", host)
        monkeypatch.setenv("GOOGLE_COMPUTE_CUSTOM_ENDPOINT", f"{service.address}/compute/v1/")
        yield service


def test_machines_start_once_and_are_listed_until_they_are_stopped(cloud: ComputeEngine) -> None:
    provider.check_life_of_machines()
    succeed("start", "cpu-3", cluster="cl-2")  # a name that is taken is no error
    cloud.machines["cpu-3"]["status"] = "TERMINATED"
    assert succeed("list") == ["cpu-3"], "its disk costs money, so the cluster must remove it"


def test_a_machine_gets_the_settings_of_its_agent(cloud: ComputeEngine) -> None:
    options = {**OPTIONS, "subnet": "nodes", "spot": "true"}
    succeed("start", "tls-1", group="tls", options=options, tls={"tls-1": TLS})
    machine = cloud.machines["tls-1"]
    assert machine["machineType"] == "zones/europe-west4-a/machineTypes/n2-standard-16"
    assert machine["disks"][0]["initializeParams"] == {"sourceImage": "global/images/node"}
    assert machine["networkInterfaces"] == [
        {"subnetwork": "regions/europe-west4/subnetworks/nodes"}
    ]
    # Nothing that costs money remains of a machine.
    assert machine["disks"][0]["autoDelete"]
    assert machine["scheduling"]["instanceTerminationAction"] == "DELETE"
    assert machine["scheduling"]["automaticRestart"] is False
    [item] = machine["metadata"]["items"]
    assert item["key"] == "user-data"
    check_user_data(item["value"], "tls-1", "europe-west4-a")


def test_a_template_can_have_the_type_and_the_image(cloud: ComputeEngine) -> None:
    options = {key: OPTIONS[key] for key in ("project", "zone")}
    succeed("start", "gpu-1", group="gpu", options={**options, "template": "gpus"})
    assert cloud.machines["gpu-1"]["machineType"].endswith("/g2-standard-8")
    assert "disks" not in cloud.machines["gpu-1"]


def test_a_machine_keeps_what_the_options_do_not_replace_in_its_template(
    cloud: ComputeEngine,
) -> None:
    path = "regions/europe-west4/instanceTemplates/large"
    key = {"key": "block-project-ssh-keys", "value": "true"}
    template = cloud.templates[f"projects/sandboxes-1/{path}"] = {
        "disks": [
            {"boot": True, "initializeParams": {"sourceImage": "old", "diskSizeGb": "500"}},
            {"type": "SCRATCH", "initializeParams": {"diskType": "local-ssd"}},
            {"source": "data", "mode": "READ_ONLY"},
        ],
        "labels": {"team": "ml"},
        "metadata": {"items": [key]},
        "networkInterfaces": [
            {"network": "global/networks/old", "nicType": "GVNIC", "accessConfigs": [{}]}
        ],
    }
    options = {**OPTIONS, "template": path, "subnet": "nodes"}
    succeed("start", "cpu-1", options=options)
    machine = cloud.machines["cpu-1"]
    assert machine["disks"][0]["autoDelete"]
    assert machine["disks"][2]["source"] == "zones/europe-west4-a/disks/data"
    assert [each["initializeParams"] for each in machine["disks"][:2]] == [
        {"sourceImage": "global/images/node", "diskSizeGb": "500"},
        {"diskType": "zones/europe-west4-a/diskTypes/local-ssd"},
    ]
    assert machine["labels"].keys() == {"team", "prism-cluster", "prism-group"}
    assert [each["key"] for each in machine["metadata"]["items"]] == [key["key"], "user-data"]
    assert machine["networkInterfaces"] == [
        {"nicType": "GVNIC", "subnetwork": "regions/europe-west4/subnetworks/nodes"}
    ]
    template["metadata"] = {"items": [{"key": "user-data", "value": "#cloud-config"}]}
    assert "`startup-script`" in fail("start", "cpu-2", options=options)
    assert "must be a name, or" in fail("start", "cpu-2", options={**options, "template": "../a"})


def test_refused_starts_end_with_one_sentence(cloud: ComputeEngine) -> None:
    cloud.late_error = {"code": "QUOTA_EXCEEDED", "message": "Quota 'CPUS' exceeded.  Limit: 24.0"}
    assert "has reached its quota CPUS: " in fail("start", "cpu-1", "cpu-2")
    cloud.refusal = error(403, "forbidden", "Required 'compute.instances.create' permission")
    assert fail("start", "cpu-1").endswith("do not allow compute.instances.create")
    cloud.refusal = Answer(502, "<html>")
    assert fail("start", "cpu-1") == "Google refused a call: HTTP status 502"


def test_wrong_settings_are_explained(
    cloud: ComputeEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "there is no option `subnt`" in fail("list", options={**OPTIONS, "subnt": "a"})
    for wrong in ("../other", "..", "a/b", "a?b", "a#b", "a%2Fb"):
        assert "`zone` must be a name" in fail("list", options={**OPTIONS, "zone": wrong})
    assert "begin with a letter" in fail("list", group="1a")
    cloud.token = "old"
    assert "does not accept the credentials" in fail("list")
    monkeypatch.setenv("NO_GCE_CHECK", "true")
    assert "there are no Google credentials" in fail("list")
