"""Runs nodes on Azure. Needs azure-identity, and finds credentials in that library's usual way.

Options: `subscription`, `resource_group`, `location`, `size`, `image` and `subnet` are needed;
`disk`, the size of the disk in GB, `zone`, such as 1, `spot=true`, and `trusted_launch=true`. The
image has the Debian package, and its settings.

Azure deletes a spot machine when it reclaims it. Deleting any machine also deletes its disk and its
network interface.
"""

import base64
import itertools
import json
import logging
import os
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from prism_contract.numerals import is_integer, parse_integer
from prism_control.scaling.clouds.cloud_init import user_data
from prism_control.scaling.clouds.options import check_options, name_option
from prism_control.scaling.clouds.rest import RefusedError, RestApi, run_provider_command

_NEEDED: Final = ("subscription", "resource_group", "location", "size", "image", "subnet")
_OPTIONS: Final = (*_NEEDED, "disk", "spot", "zone", "trusted_launch")
_ADDRESS: Final = "https://management.azure.com"
_VERSION: Final = {"api-version": "2024-07-01"}
#: The only value that the schema of `_VERSION` has.
_NETWORK_VERSION: Final = "2020-11-01"
_USER: Final = "azureuser"
#: Maximum starts in one call, so that the call ends before its timeout. The cluster asks again for
#: the missing machines.
_STARTS_MAX: Final = 100
#: Machines that are created or deleted at a time. The others wait.
_PARALLEL_CALLS: Final = 8
#: Azure accepts starts for which it has no machine, and refuses them after some seconds.
_START_WAIT_S: Final = 30.0
#: Azure limits the number of calls in three minutes.
_POLL_S: Final = 3.0
_NO_CAPACITY: Final = ("AllocationFailed", "OverconstrainedAllocationRequest", "SkuNotAvailable")


def _public_key() -> str:
    """Return an SSH key for which nobody has the private key. Azure requires an SSH key."""
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048).public_key()
    return key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()


class _ResourceGroup:
    """The machines of a node group in the resource group of its options."""

    def __init__(self, api: RestApi, given: dict[str, Any]) -> None:
        self._api = api
        self._given = given
        self._options = given["options"]
        subscription, group = (
            name_option(self._options, key) for key in ("subscription", "resource_group")
        )
        self._path = f"/subscriptions/{subscription}/resourceGroups/{group}/providers"
        self._machines = f"{self._path}/Microsoft.Compute/virtualMachines"
        self._tags = {"prism-cluster": given["cluster"], "prism-group": given["group"]}
        #: The zone of the nodes, named as in Azure's Kubernetes; empty if Azure chooses.
        self._zone = ""
        if "zone" in self._options:
            self._zone = "-".join(name_option(self._options, key) for key in ("location", "zone"))

    def existing(self) -> list[str]:
        """Return the names of the machines, without those that Azure removes now."""
        names: list[str] = []
        page = self._api.call("GET", self._machines, _VERSION)
        while True:
            names += (
                each["name"]
                for each in page["value"]
                if self._tags.items() <= each.get("tags", {}).items()
                and each["properties"]["provisioningState"] != "Deleting"
            )
            if not page.get("nextLink"):
                return names
            page = self._api.call("GET", page["nextLink"])

    def start(self) -> None:
        """Start the machines that are missing."""
        existing = set(self.existing())
        missing = [name for name in self._given["names"] if name not in existing][:_STARTS_MAX]
        key = _public_key() if missing else ""
        with ThreadPoolExecutor(_PARALLEL_CALLS) as pool:
            # The first failure cancels the calls that have not begun.
            is_new = list(pool.map(lambda name: self._create(name, key), missing))
            self._wait_for_start(pool, list(itertools.compress(missing, is_new)))

    def _create(self, name: str, key: str) -> bool:
        """Start a machine. Return False if the name is taken, perhaps by another owner."""
        content = {
            "location": self._options["location"],
            "tags": self._tags,
            "properties": self._properties(name, key),
            **({"zones": [self._options["zone"]]} if self._zone else {}),
        }
        path = f"{self._machines}/{name}"
        headers = {"If-None-Match": "*"}
        try:
            self._api.call("PUT", path, _VERSION, content, headers)
        except RefusedError as error:
            if error.status != 412:
                raise
            return False
        return True

    def _properties(self, name: str, key: str) -> dict[str, Any]:
        options = self._options
        image = options["image"]
        subnet = options["subnet"]
        if not image.startswith("/"):
            image = f"{self._path}/Microsoft.Compute/images/{image}"
        if not subnet.startswith("/"):
            network, _, subnet = subnet.partition("/")
            subnet = f"{self._path}/Microsoft.Network/virtualNetworks/{network}/subnets/{subnet}"
        disk: dict[str, Any] = {"createOption": "FromImage", "deleteOption": "Delete"}
        if "disk" in options:
            disk["diskSizeGB"] = parse_integer(options["disk"])
        address = {"name": "nodes", "properties": {"subnet": {"id": subnet}}}
        interface = {"primary": True, "deleteOption": "Delete", "ipConfigurations": [address]}
        key_file = {"path": f"/home/{_USER}/.ssh/authorized_keys", "keyData": key}
        settings = user_data(self._given, name, self._zone)
        properties: dict[str, Any] = {
            "hardwareProfile": {"vmSize": options["size"]},
            "storageProfile": {"imageReference": {"id": image}, "osDisk": disk},
            "networkProfile": {
                "networkApiVersion": _NETWORK_VERSION,
                "networkInterfaceConfigurations": [{"name": name, "properties": interface}],
            },
            "osProfile": {
                "computerName": name,
                "adminUsername": _USER,
                "customData": base64.b64encode(settings.encode()).decode(),
                # The agent of Azure cannot work when the metadata is closed.
                "allowExtensionOperations": False,
                "linuxConfiguration": {
                    "provisionVMAgent": False,
                    "disablePasswordAuthentication": True,
                    "ssh": {"publicKeys": [key_file]},
                },
            },
        }
        if options.get("spot") == "true":
            # -1: pay up to the price of a regular machine.
            price = {"maxPrice": -1}
            properties |= {"priority": "Spot", "evictionPolicy": "Delete", "billingProfile": price}
        if options.get("trusted_launch") == "true":
            uefi = {"secureBootEnabled": True, "vTpmEnabled": True}
            properties["securityProfile"] = {"securityType": "TrustedLaunch", "uefiSettings": uefi}
        return properties

    def _wait_for_start(self, pool: ThreadPoolExecutor, names: list[str]) -> None:
        """Wait a limited time until the machines run. Remove those that Azure cannot start.

        Raises:
            RefusedError: Azure cannot start one.
        """
        end_s = time.monotonic() + _START_WAIT_S
        problem: RefusedError | None = None
        while names:
            results = dict(zip(names, pool.map(self._result, names), strict=True))
            for name, result in results.items():
                if isinstance(result, RefusedError):
                    self._delete(name)
                    problem = result
            names = [name for name, result in results.items() if result is None]
            if time.monotonic() + _POLL_S > end_s:
                break
            if names:
                time.sleep(_POLL_S)
        if problem is not None:
            raise problem

    def _result(self, name: str) -> RefusedError | bool | None:
        """Return True if a machine runs, the reason if it cannot start, and None before that."""
        view = self._api.call("GET", f"{self._machines}/{name}/instanceView", _VERSION)
        statuses = {each["code"]: each.get("message", "") for each in view["statuses"]}
        # This includes a machine that Azure marks as failed because it did not report in time.
        if "PowerState/running" in statuses:
            return True
        for code, message in statuses.items():
            if code.startswith("ProvisioningState/failed"):
                return RefusedError(code.rpartition("/")[2], message)
        return None

    def stop(self) -> None:
        """Remove machines, with their disks and network interfaces."""
        names = set(self.existing()) & set(self._given["names"])
        with ThreadPoolExecutor(_PARALLEL_CALLS) as pool:
            for _ in pool.map(self._delete, sorted(names)):
                pass

    def _delete(self, name: str) -> None:
        self._api.call("DELETE", f"{self._machines}/{name}", _VERSION)


def _explain(error: RefusedError) -> str:
    """Return why Azure refused a call, in one sentence."""
    if error.status == 401:
        return "Azure does not accept the credentials of this control node"
    if error.code.replace("Zonal", "") in _NO_CAPACITY:
        return "Azure has no free machine of this size in this location now"
    if match := re.search(r"exceeding approved (.+?) quota", error.message):
        return f"this subscription has reached its quota {match[1]}: ask Azure for a higher one"
    if "only supports creation" in error.message and "'TrustedLaunch'" in error.message:
        return "this image needs Trusted Launch: give the group the option `trusted_launch=true`"
    # The last action is the one that is missing.
    if error.status == 403 and (match := re.search(r".*perform action '([^']+)'", error.message)):
        return f"the credentials of this control node do not allow {match[1]}"
    return f"Azure refused a call: {' '.join(error.message.split()).split('. ')[0].rstrip('.')}"


def _token(address: str) -> str:
    """Return a token for the credentials of this control node."""
    # Use only the credentials of services, not those of people who work on this machine.
    os.environ.setdefault("AZURE_TOKEN_CREDENTIALS", "prod")
    try:
        from azure.core.exceptions import ClientAuthenticationError
        from azure.identity import DefaultAzureCredential
    except ImportError:
        raise SystemExit(
            "azure-identity is missing: install it with "
            f"`pip --python {sys.executable} install azure-identity`"
        ) from None
    # Without a handler, the library's warnings would be printed before our error message.
    logging.getLogger("azure").addHandler(logging.NullHandler())
    try:
        return str(DefaultAzureCredential().get_token(f"{address}/.default").token)
    except ClientAuthenticationError:
        raise SystemExit(
            "there are no valid Azure credentials: give the machine of this control node a managed "
            "identity, or set AZURE_TENANT_ID, AZURE_CLIENT_ID and AZURE_CLIENT_SECRET in "
            "/etc/prism/prismd.env"
        ) from None


def main() -> None:
    """Carry out a command of `prism_control.scaling.provider`."""
    given = json.load(sys.stdin)
    check_options(given["options"], _OPTIONS, _NEEDED)
    if not is_integer(given["options"].get("disk", "1")):
        raise SystemExit("the option `disk` must be a number of GB")
    if "/" not in given["options"]["subnet"]:
        raise SystemExit("the option `subnet` must be NETWORK/SUBNET, or the id of a subnet")
    address = os.environ.get("AZURE_RESOURCE_MANAGER_URL", _ADDRESS)
    group = _ResourceGroup(RestApi(address, _token(address)), given)
    run_provider_command(group, "Azure", _explain)


if __name__ == "__main__":
    main()
