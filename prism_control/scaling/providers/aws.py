"""Runs nodes on AWS EC2. Needs boto3, and finds credentials as all programs with boto3 do.

Options: `region`, `type` and `image` are needed; `subnet`, `security_group` (separated by commas),
and `spot=true`. `template` is the id of a launch template for everything else, such as disks; it
may also have the type and the image. The image has the Debian package, and its settings.

The hop limit alone does not keep sandboxes from the metadata: see `clouds.cloud_init`.
"""

import hashlib
import json
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple

from prism_control.scaling.clouds.cloud_init import ZONE_OF_MACHINE, user_data
from prism_control.scaling.clouds.options import check_options

_OPTIONS: Final = ("region", "type", "image", "subnet", "security_group", "spot", "template")
#: EC2 accepts two calls a second that start machines, and each machine needs its own call, because
#: it has its own certificate. The cluster asks again for those that are missing.
_STARTS_MAX: Final = 100
#: Threads that make these calls. Further starts wait.
_PARALLEL_STARTS: Final = 4
#: A limit of EC2 for one call.
_STOPS_MAX: Final = 1000
#: The node's name. The tag `Name`, which people edit, counts only on a machine that lacks this one.
_NODE_TAG: Final = "prism-node"
_ENDED: Final = ("shutting-down", "terminated")
_NO_CREDENTIALS: Final = "AWS does not accept the credentials of this control node"
_LIMIT: Final = (
    "this AWS account must not run more machines of this type: ask AWS for a higher limit"
)
_REASONS: Final = {
    "AuthFailure": _NO_CREDENTIALS,
    "ExpiredToken": _NO_CREDENTIALS,
    "InvalidClientTokenId": _NO_CREDENTIALS,
    "RequestExpired": _NO_CREDENTIALS,
    "SignatureDoesNotMatch": _NO_CREDENTIALS,
    "InstanceLimitExceeded": _LIMIT,
    "MaxSpotInstanceCountExceeded": _LIMIT,
    "VcpuLimitExceeded": _LIMIT,
    "InsufficientInstanceCapacity": "AWS has no free machine of this type in this zone now",
    "UnauthorizedOperation": "the credentials of this control node do not allow ec2:{call}",
}


class _Machine(NamedTuple):
    name: str
    id: str
    state: str
    is_spot: bool


def _machines(ec2: Any, given: dict[str, Any]) -> list[_Machine]:
    """Return the machines of the group, including those that ended in the last hour.

    A machine without a name is left out, so it is never terminated.
    """
    pages = ec2.get_paginator("describe_instances").paginate(
        Filters=[{"Name": f"tag:{key}", "Values": [value]} for key, value in _tags(given).items()]
    )
    return [
        _Machine(
            name,
            each["InstanceId"],
            each["State"]["Name"],
            each.get("InstanceLifecycle") == "spot",
        )
        for page in pages
        for reservation in page["Reservations"]
        for each in reservation["Instances"]
        if (name := _name_of(each))
    ]


def _name_of(instance: dict[str, Any]) -> str:
    tags: dict[str, str] = {tag["Key"]: tag["Value"] for tag in instance["Tags"]}
    return tags.get(_NODE_TAG) or tags.get("Name", "").strip()


def _tags(given: dict[str, Any]) -> dict[str, str]:
    return {"prism-cluster": given["cluster"], "prism-group": given["group"]}


def _list(ec2: Any, given: dict[str, Any]) -> None:
    # A stopped machine is listed, because its disk costs money: the cluster will remove it.
    machines = [each for each in _machines(ec2, given) if each.state not in _ENDED]
    ending = set()
    if any(each.is_spot for each in machines):
        # AWS marks a machine two minutes before it reclaims the machine.
        marked = [{"Name": "status-code", "Values": ["marked-for-termination"]}]
        pages = ec2.get_paginator("describe_spot_instance_requests").paginate(Filters=marked)
        ending = {each["InstanceId"] for page in pages for each in page["SpotInstanceRequests"]}
    for each in machines:
        print(f"{each.name} ending" if each.id in ending else each.name)


def _start(ec2: Any, given: dict[str, Any]) -> None:
    machines = _machines(ec2, given)
    existing = {each.name for each in machines if each.state not in _ENDED}
    ended = Counter(each.name for each in machines if each.state in _ENDED)
    missing = [name for name in given["names"] if name not in existing][:_STARTS_MAX]
    with ThreadPoolExecutor(_PARALLEL_STARTS) as pool:
        # The first failure cancels the calls that have not begun.
        for _ in pool.map(lambda name: _run(ec2, given, name, ended[name]), missing):
            pass


def _run(ec2: Any, given: dict[str, Any], name: str, ended: int) -> None:
    """Start a machine, unless EC2 has started it already and does not list it yet.

    Args:
        ec2: The client.
        given: The provider's input; see `scaling.provider`.
        name: Name of the machine.
        ended: How many machines with this name have ended. AWS may reclaim a machine that has just
            started, and never starts a second machine for the same client token.
    """
    token = hashlib.sha256(f"{given['cluster']} {name} {ended}".encode()).hexdigest()
    tags = {"Name": name, _NODE_TAG: name, **_tags(given)}
    try:
        ec2.run_instances(
            **_placement(given["options"]),
            MinCount=1,
            MaxCount=1,
            ClientToken=token,
            # Without a subnet, EC2 chooses the zone.
            UserData=user_data(given, name, ZONE_OF_MACHINE),
            InstanceInitiatedShutdownBehavior="terminate",
            MetadataOptions={
                "HttpTokens": "required",
                "HttpPutResponseHopLimit": 1,
                "HttpProtocolIpv6": "disabled",
            },
            TagSpecifications=[
                {
                    "ResourceType": "instance",
                    "Tags": [{"Key": key, "Value": value} for key, value in tags.items()],
                }
            ],
        )
    except ec2.exceptions.ClientError as error:
        # The same token with another certificate: the machine exists.
        if error.response["Error"]["Code"] != "IdempotentParameterMismatch":
            raise


def _placement(options: dict[str, str]) -> dict[str, Any]:
    parameters: dict[str, Any] = {
        parameter: options[key]
        for key, parameter in (
            ("type", "InstanceType"),
            ("image", "ImageId"),
            ("subnet", "SubnetId"),
        )
        if key in options
    }
    if "security_group" in options:
        parameters["SecurityGroupIds"] = options["security_group"].split(",")
    if options.get("spot") == "true":
        parameters["InstanceMarketOptions"] = {"MarketType": "spot"}
    if "template" in options:
        parameters["LaunchTemplate"] = {"LaunchTemplateId": options["template"]}
    return parameters


def _stop(ec2: Any, given: dict[str, Any]) -> None:
    names = set(given["names"])
    machines = _machines(ec2, given)
    ids = [each.id for each in machines if each.name in names and each.state not in _ENDED]
    if ids:
        ec2.terminate_instances(InstanceIds=ids[:_STOPS_MAX])


def _explain(error: Any) -> str:
    """Return why EC2 refused a call, in one sentence."""
    code = error.response["Error"]["Code"]
    message = error.response["Error"]["Message"]
    if code in _REASONS:
        return _REASONS[code].format(call=error.operation_name)
    return f"AWS refused {error.operation_name}: {message.split('. ')[0].rstrip('.')}"


def main() -> None:
    """Carry out a command of `prism_control.scaling.provider`."""
    given = json.load(sys.stdin)
    needed = ("region",) if "template" in given["options"] else ("region", "type", "image")
    check_options(given["options"], _OPTIONS, needed)
    try:
        import boto3
        from botocore.config import Config
        from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError
    except ImportError:
        raise SystemExit(
            f"boto3 is missing: install it with `pip --python {sys.executable} install boto3`"
        ) from None
    # If EC2 is unreachable, all attempts together end before the cluster gives up.
    config = Config(
        connect_timeout=5, read_timeout=30, retries={"mode": "standard", "total_max_attempts": 6}
    )
    try:
        ec2 = boto3.client("ec2", region_name=given["options"]["region"], config=config)
        {"list": _list, "start": _start, "stop": _stop}[sys.argv[1]](ec2, given)
    except ClientError as error:
        raise SystemExit(_explain(error)) from None
    except NoCredentialsError:
        raise SystemExit(
            "there are no AWS credentials: give the machine of this control node a role, or set "
            "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in /etc/prism/prismd.env"
        ) from None
    except BotoCoreError as error:
        raise SystemExit(" ".join(str(error).split())) from None


if __name__ == "__main__":
    main()
