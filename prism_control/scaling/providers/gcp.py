"""Runs nodes on Google Compute Engine. Needs google-auth, and finds credentials in the usual way.

Options: `project`, `zone`, `type` and `image` are needed; `subnet`, and `spot=true`. `template` is
the name or path of an instance template for everything else, such as disks and GPUs; it may also
have the type and the image. The image has the Debian package, and its settings.

Google deletes a spot machine when it reclaims it. Deleting any machine also deletes its disks.
"""

import copy
import json
import os
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import httpx2

from prism_contract.numerals import is_integer
from prism_control.scaling.clouds.cloud_init import user_data
from prism_control.scaling.clouds.options import check_options, name_option
from prism_control.scaling.clouds.rest import RefusedError, RestApi, run_provider_command

_OPTIONS: Final = ("project", "zone", "type", "image", "subnet", "spot", "template")
_ADDRESS: Final = "https://compute.googleapis.com/compute/v1/"
_SCOPE: Final = "https://www.googleapis.com/auth/compute"
#: Maximum starts in one call, so that the call ends before its timeout. The cluster asks again for
#: the missing machines.
_STARTS_MAX: Final = 100
#: Machines that are created or deleted at a time. The others wait.
_PARALLEL_CALLS: Final = 8
#: Google accepts starts for which it has no machine, and refuses them after some seconds.
_START_WAIT_S: Final = 30.0
_TEMPLATE: Final = re.compile(
    r"(?:(?:projects/(?P<project>\w[\w.:-]*)/)?(?P<place>global|regions/[\w-]+)/instanceTemplates/)?"
    r"(?P<name>[\w-]+)",
    re.ASCII,
)
#: The option `subnet` replaces these fields of a template, so its machines have no public address.
_OF_SUBNET: Final = ("network", "accessConfigs", "ipv6AccessConfigs")
_LEAVING: Final = ("PENDING_STOP", "STOPPING", "DEPROVISIONING")


class _Zone:
    """The machines of a group in the zone of its options."""

    def __init__(self, api: RestApi, given: dict[str, Any]) -> None:
        self._api = api
        self._given = given
        self._options = given["options"]
        project, zone = (name_option(self._options, key) for key in ("project", "zone"))
        self._path = f"projects/{project}/zones/{zone}"
        self._labels = {"prism-cluster": given["cluster"], "prism-group": given["group"]}

    def existing(self) -> list[str]:
        """Return the names of the machines, without those that Google stops or removes now.

        A stopped machine is listed, because its disk costs money: the cluster will remove it.
        """
        parameters = {
            "filter": " ".join(f'(labels.{key} = "{each}")' for key, each in self._labels.items()),
            "fields": "items(name,status),nextPageToken",
        }
        names: list[str] = []
        while True:
            page = self._api.call("GET", f"{self._path}/instances", parameters)
            items = page.get("items", ())
            names += (each["name"] for each in items if each["status"] not in _LEAVING)
            if "nextPageToken" not in page:
                return names
            parameters["pageToken"] = page["nextPageToken"]

    def start(self) -> None:
        """Start the machines that are missing. Google refuses a second one with the same name."""
        existing = set(self.existing())
        missing = [name for name in self._given["names"] if name not in existing][:_STARTS_MAX]
        path = self._template_path()
        template = self._api.call("GET", path)["properties"] if path and missing else {}
        with ThreadPoolExecutor(_PARALLEL_CALLS) as pool:
            # The first failure cancels the calls that have not begun.
            operations = list(pool.map(lambda name: self._insert(name, template), missing))
        self._wait_for_start([each for each in operations if each])

    def _template_path(self) -> str:
        """Return the path of the template in the API; empty if there is none."""
        if "template" not in self._options:
            return ""
        if not (match := _TEMPLATE.fullmatch(self._options["template"])):
            raise SystemExit(
                "the option `template` must be a name, or a path such as "
                "regions/REGION/instanceTemplates/NAME"
            )
        project = match["project"] or self._options["project"]
        return f"projects/{project}/{match['place'] or 'global'}/instanceTemplates/{match['name']}"

    def _insert(self, name: str, template: dict[str, Any]) -> str | None:
        """Start a machine. Return the operation; None if the machine exists.

        A list or map in the request replaces that of the template, so it repeats their entries.
        """
        path = self._template_path()
        parameters = {"sourceInstanceTemplate": path} if path else {}
        items = template.get("metadata", {}).get("items", [])
        if any(each["key"] == "user-data" for each in items):
            raise SystemExit(
                "the template has the metadata `user-data`, which Prism needs for the agent's "
                "settings: move its content to `startup-script`, or into the image"
            )
        settings = user_data(self._given, name, name_option(self._options, "zone"))
        content = {
            "name": name,
            "labels": template.get("labels", {}) | self._labels,
            "metadata": {"items": [*items, {"key": "user-data", "value": settings}]},
            **self._placement(template),
        }
        try:
            answer = self._api.call("POST", f"{self._path}/instances", parameters, content)
        except RefusedError as error:
            if error.code != "alreadyExists":
                raise
            return None
        return str(answer["name"])

    def _placement(self, template: dict[str, Any]) -> dict[str, Any]:
        """Return the fields that a template may have instead."""
        options = self._options
        fields: dict[str, Any] = {}
        if "type" in options:
            fields["machineType"] = f"zones/{options['zone']}/machineTypes/{options['type']}"
        if "image" in options:
            fields["disks"] = self._disks(template.get("disks", []))
        if "subnet" in options:
            subnet = options["subnet"]
            region = options["zone"].rpartition("-")[0]
            path = subnet if "/" in subnet else f"regions/{region}/subnetworks/{subnet}"
            first, *others = template.get("networkInterfaces") or [{}]
            kept = {key: each for key, each in first.items() if key not in _OF_SUBNET}
            fields["networkInterfaces"] = [{**kept, "subnetwork": path}, *others]
        elif "template" not in options:
            fields["networkInterfaces"] = [{"network": "global/networks/default"}]
        if options.get("spot") == "true":
            fields["scheduling"] = {
                "provisioningModel": "SPOT",
                "instanceTerminationAction": "DELETE",
                # A template for regular machines has the opposite values, which would stay.
                "automaticRestart": False,
                "onHostMaintenance": "TERMINATE",
            }
        return fields

    def _disks(self, of_template: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return the disks of a template, with the option `image` on the boot disk."""
        disks = copy.deepcopy(of_template)
        if not any(each.get("boot") for each in disks):
            disks.insert(0, {"boot": True, "autoDelete": True})
        for disk in disks:
            parameters = disk.get("initializeParams", {})
            if disk.get("boot"):
                image = self._options["image"]
                disk.pop("source", None)
                parameters.pop("sourceSnapshot", None)
                parameters["sourceImage"] = image if "/" in image else f"global/images/{image}"
                disk |= {"initializeParams": parameters, "autoDelete": True}
            # A template has the name of a disk or a type, but a machine needs its path.
            if "/" not in (source := disk.get("source", "/")):
                disk["source"] = f"zones/{self._options['zone']}/disks/{source}"
            if "/" not in (kind := parameters.get("diskType", "/")):
                parameters["diskType"] = f"zones/{self._options['zone']}/diskTypes/{kind}"
        return disks

    def _wait_for_start(self, operations: list[str]) -> None:
        """Wait a limited time until the machines have started.

        Raises:
            RefusedError: Google cannot start one.
        """
        end_s = time.monotonic() + _START_WAIT_S
        for operation in operations:
            path = f"{self._path}/operations/{operation}/wait"
            try:
                rest_s = max(0.1, end_s - time.monotonic())
                answer = self._api.call("POST", path, timeout_s=rest_s)
            except httpx2.ReadTimeout:
                return
            for error in answer.get("error", {}).get("errors", ()):
                raise RefusedError(error["code"], error["message"])

    def stop(self) -> None:
        """Remove machines, with their disks."""
        names = set(self.existing()) & set(self._given["names"])
        with ThreadPoolExecutor(_PARALLEL_CALLS) as pool:
            for _ in pool.map(self._delete, sorted(names)):
                pass

    def _delete(self, name: str) -> None:
        try:
            self._api.call("DELETE", f"{self._path}/instances/{name}")
        except RefusedError as error:
            if error.status != 404:
                raise


def _explain(error: RefusedError) -> str:
    """Return why Google refused a call, in one sentence."""
    if error.status == 401:
        return "Google does not accept the credentials of this control node"
    if error.code.startswith("ZONE_RESOURCE_POOL_EXHAUSTED"):
        return "Google has no free machine of this type in this zone now"
    if match := re.search(r"Quota '(\w+)' exceeded", error.message):
        return f"this project has reached its quota {match[1]}: ask Google for a higher one"
    if match := re.search(r"Required '([\w.]+)' permission", error.message):
        return f"the credentials of this control node do not allow {match[1]}"
    return f"Google refused a call: {' '.join(error.message.split()).rstrip('.')}"


def _token() -> str:
    """Return a token for the credentials of this control node."""
    try:
        import google.auth
        from google.auth.exceptions import DefaultCredentialsError, GoogleAuthError
        from google.auth.transport.requests import Request
    except ImportError:
        raise SystemExit(
            "google-auth is missing: install it with "
            f"`pip --python {sys.executable} install google-auth[requests]`"
        ) from None
    try:
        credentials, _ = google.auth.default(scopes=[_SCOPE])
        credentials.refresh(Request())
    except DefaultCredentialsError:
        raise SystemExit(
            "there are no Google credentials: give the machine of this control node a service "
            "account, or set GOOGLE_APPLICATION_CREDENTIALS in /etc/prism/prismd.env"
        ) from None
    except GoogleAuthError as error:
        raise SystemExit(f"Google gives no token: {' '.join(str(error).split())}") from None
    return str(credentials.token)


def main() -> None:
    """Carry out a command of `prism_control.scaling.provider`."""
    given = json.load(sys.stdin)
    needed = ("project", "zone", "type", "image")[: 2 if "template" in given["options"] else 4]
    check_options(given["options"], _OPTIONS, needed)
    if is_integer(given["group"][0]):
        raise SystemExit("names of machines at Google begin with a letter: rename this group")
    api = RestApi(os.environ.get("GOOGLE_COMPUTE_CUSTOM_ENDPOINT", _ADDRESS), _token())
    zone = _Zone(api, given)
    run_provider_command(zone, "Google", _explain)


if __name__ == "__main__":
    main()
