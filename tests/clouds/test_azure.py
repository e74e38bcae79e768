"""The provider `azure`, called as the cluster calls it, with a simulated Azure."""

import base64
import os
from collections.abc import Iterator
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import load_ssh_public_key

from tests.clouds.schemas import check_azure_machine
from tests.rigs.fakes.cloud_service import Answer, Request, Service
from tests.rigs.node_provider import TLS, Provider, check_user_data

OPTIONS = {
    "subscription": "0a1b2c3d-0000-0000-0000-000000000000", "resource_group": "sandboxes",
    "location": "westeurope", "size": "Standard_D16s_v5", "image": "node", "subnet": "net/nodes",
}  # fmt: skip
provider = Provider("azure", OPTIONS)
succeed = provider.succeed
fail = provider.fail

GROUP = f"/subscriptions/{OPTIONS['subscription']}/resourceGroups/sandboxes/providers"
MACHINES = f"{GROUP}/Microsoft.Compute/virtualMachines"
SUBNET = f"{GROUP}/Microsoft.Network/virtualNetworks/net/subnets/nodes"


def error(status: int, code: str, message: str) -> Answer:
    return Answer(status, {"error": {"code": code, "message": message}})


class Azure(Service):
    """One resource group, and the metadata service of the machine of the control node."""

    def __init__(self) -> None:
        self.machines: dict[str, dict[str, Any]] = {}
        self.token: str | None = "token"
        #: The answer to each start, or the status with which each one ends later.
        self.refusal: Answer | None = None
        self.late_error: dict[str, str] | None = None
        #: How often a new machine is asked for its state before it runs.
        self.delay = 0

    def answer(self, request: Request) -> Answer:
        if request.path == "/metadata/identity/oauth2/token":
            return self._identity(request)
        if request.headers["Authorization"] != "Bearer token":
            return error(401, "InvalidAuthenticationToken", "The access token is invalid.")
        assert request.parameters["api-version"] == "2024-07-01"
        match request.method, request.path.removeprefix(MACHINES).split("/"):
            case "GET", [""]:
                return self._list(int(request.parameters.get("$skiptoken", 0)))
            case "PUT", ["", name]:
                return self._put(name, request)
            case "GET", ["", name, "instanceView"]:
                return self._view(name)
            case "DELETE", ["", name]:
                return self._delete(name)
        return error(404, "ResourceGroupNotFound", "Resource group 'other' could not be found.")

    def _identity(self, request: Request) -> Answer:
        assert request.headers["Metadata"] == "true"
        assert request.parameters["resource"] == self.address
        if self.token is None:
            return Answer(400, {"error": "invalid_request", "error_description": "No identity"})
        content = {"access_token": self.token, "expires_in": "3600", "resource": self.address}
        return Answer(200, content, {"Content-Type": "application/json"})

    def _list(self, begin: int) -> Answer:
        """List two machines at a time. What is removed vanishes after it was listed."""
        found = sorted(self.machines)
        page = [self.machines[name] for name in found[begin : begin + 2]]
        if len(found) > begin + 2:
            link = f"{self.address}{MACHINES}?api-version=2024-07-01&$skiptoken={begin + 2}"
            return Answer(200, {"value": page, "nextLink": link})
        for name, machine in list(self.machines.items()):
            if machine["properties"]["provisioningState"] == "Deleting":
                del self.machines[name]
        return Answer(200, {"value": page})

    def _put(self, name: str, request: Request) -> Answer:
        check_azure_machine(request)
        content = request.content
        if self.refusal:
            return self.refusal
        if name in self.machines:
            assert request.headers["If-None-Match"] == "*"
            return error(412, "PreconditionFailed", "The precondition given is not met.")
        properties = {**content["properties"], "provisioningState": "Creating", "asked": 0}
        self.machines[name] = {**content, "name": name, "properties": properties}
        return Answer(201, self.machines[name])

    def _view(self, name: str) -> Answer:
        properties = self.machines[name]["properties"]
        properties["asked"] += 1
        if properties["asked"] <= self.delay:
            return Answer(200, {"statuses": [{"code": "ProvisioningState/creating"}]})
        if self.late_error and properties["provisioningState"] == "Creating":
            properties["provisioningState"] = "Failed"
            stopped = {"code": "PowerState/deallocated", "level": "Info"}
            return Answer(200, {"statuses": [self.late_error, stopped]})
        running = {"code": "PowerState/running", "level": "Info"}
        return Answer(200, {"statuses": [{"code": "ProvisioningState/creating"}, running]})

    def _delete(self, name: str) -> Answer:
        if name not in self.machines:
            return Answer(204)
        self.machines[name]["properties"]["provisioningState"] = "Deleting"
        return Answer(202)


@pytest.fixture(autouse=True)
def cloud(monkeypatch: pytest.MonkeyPatch) -> Iterator[Azure]:
    names = ("AZURE_", "IDENTITY_", "IMDS_", "MSI_")
    for name in [name for name in os.environ if name.startswith(names)]:
        monkeypatch.delenv(name)
    service = Azure()
    with service.run():
        monkeypatch.setenv("AZURE_POD_IDENTITY_AUTHORITY_HOST", service.address)
        monkeypatch.setenv("AZURE_RESOURCE_MANAGER_URL", service.address)
        yield service


def test_machines_start_once_and_are_listed_until_they_are_stopped(cloud: Azure) -> None:
    provider.check_life_of_machines()
    succeed("start", "cpu-3", cluster="cl-2")  # a name that is taken is no error
    assert cloud.machines["cpu-3"]["tags"]["prism-cluster"] == "cl-1"


def test_a_machine_gets_the_settings_of_its_agent(cloud: Azure) -> None:
    options = {**OPTIONS, "disk": "200", "spot": "true", "zone": "2"}
    succeed("start", "tls-1", group="tls", options=options, tls={"tls-1": TLS})
    machine = cloud.machines["tls-1"]
    assert machine["location"] == "westeurope"
    assert machine["zones"] == ["2"]
    properties = machine["properties"]
    assert properties["hardwareProfile"] == {"vmSize": "Standard_D16s_v5"}
    storage = properties["storageProfile"]
    assert storage["imageReference"] == {"id": f"{GROUP}/Microsoft.Compute/images/node"}
    assert storage["osDisk"]["diskSizeGB"] == 200
    [interface] = properties["networkProfile"]["networkInterfaceConfigurations"]
    [address] = interface["properties"]["ipConfigurations"]
    assert address["properties"] == {"subnet": {"id": SUBNET}}
    # Nothing that costs money remains of a machine.
    assert properties["priority"] == "Spot"
    assert properties["evictionPolicy"] == "Delete"
    assert storage["osDisk"]["deleteOption"] == interface["properties"]["deleteOption"] == "Delete"
    system = properties["osProfile"]
    load_ssh_public_key(system["linuxConfiguration"]["ssh"]["publicKeys"][0]["keyData"].encode())
    check_user_data(base64.b64decode(system["customData"]).decode(), "tls-1", "westeurope-2")


def test_an_image_that_needs_trusted_launch_names_the_option(cloud: Azure) -> None:
    succeed("start", "cpu-1", options={**OPTIONS, "trusted_launch": "true"})
    profile = cloud.machines["cpu-1"]["properties"]["securityProfile"]
    assert profile["securityType"] == "TrustedLaunch"
    text = "The gallery image only supports creation of VMs with 'TrustedLaunch' security type."
    cloud.refusal = error(400, "BadRequest", text)
    assert fail("start", "cpu-2").endswith("`trusted_launch=true`")


def test_machines_without_capacity_are_removed(cloud: Azure) -> None:
    cloud.delay = 1
    cloud.late_error = {"code": "ProvisioningState/failed/AllocationFailed"}
    reason = "Azure has no free machine of this size in this location now"
    assert fail("start", "cpu-1", "cpu-2") == reason
    assert succeed("list") == []


def test_refused_starts_end_with_one_sentence(cloud: Azure) -> None:
    text = "It results in exceeding approved standardDSv5Family Cores quota. Additional details"
    cloud.refusal = error(409, "OperationNotAllowed", text)
    assert "has reached its quota standardDSv5Family Cores: " in fail("start", "cpu-1", "cpu-2")
    text = (
        "The client has permission to perform action 'virtualMachines/write'; however, it does not "
        "have permission to perform action 'subnets/join/action' on the linked scope(s)."
    )
    cloud.refusal = error(403, "LinkedAuthorizationFailed", text)
    assert fail("start", "cpu-1").endswith("do not allow subnets/join/action")


def test_wrong_settings_are_explained(cloud: Azure, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "there is no option `subnt`" in fail("list", options={**OPTIONS, "subnt": "a"})
    for wrong in ("../other", "..", "a/b", "a?b"):
        options = {**OPTIONS, "resource_group": wrong}
        assert "`resource_group` must be a name" in fail("list", options=options)
    assert fail("list", options={**OPTIONS, "resource_group": "other"}) == (
        "Azure refused a call: Resource group 'other' could not be found"
    )
    cloud.token = "old"
    assert "does not accept the credentials" in fail("list")
    cloud.token = None
    assert "there are no valid Azure credentials" in fail("list")
