"""The provider `aws`, called as the cluster calls it, with a simulated EC2."""

import base64
import os
from collections.abc import Iterator
from typing import Any

import boto3
import pytest
from moto.server import ThreadedMotoServer

from tests.clouds.schemas import check_ec2
from tests.rigs.fakes.cloud_service import Answer, Request, Service
from tests.rigs.node_provider import TLS, Provider, check_user_data

OPTIONS = {"region": "eu-central-1", "type": "m7i.4xlarge", "image": "ami-1234abcd"}
provider = Provider("aws", OPTIONS)
succeed = provider.succeed
fail = provider.fail


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    yield "http://{}:{}".format(*server.get_host_and_port())
    server.stop()


@pytest.fixture(autouse=True)
def account(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_ENDPOINT_URL", address)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "id")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")


@pytest.fixture
def ec2(account: None) -> Any:
    return boto3.client("ec2", region_name=OPTIONS["region"])


def machines(ec2: Any, name: str) -> list[dict[str, Any]]:
    found = ec2.describe_instances(Filters=[{"Name": "tag:Name", "Values": [name]}])
    return [each for reservation in found["Reservations"] for each in reservation["Instances"]]


def test_machines_start_once_and_are_listed_until_they_are_stopped(ec2: Any) -> None:
    provider.check_life_of_machines()
    # AWS takes a machine away, and the cluster wants one with the same name.
    ec2.terminate_instances(InstanceIds=[machines(ec2, "cpu-3")[0]["InstanceId"]])
    assert succeed("list") == []
    succeed("start", "cpu-3")
    assert succeed("list") == ["cpu-3"]
    # EC2 would start no second machine for the same token.
    assert len({each["ClientToken"] for each in machines(ec2, "cpu-3")}) == 2


def test_a_machine_that_is_switched_off_is_listed_until_it_is_removed(ec2: Any) -> None:
    succeed("start", "off-1", group="off")
    ec2.stop_instances(InstanceIds=[machines(ec2, "off-1")[0]["InstanceId"]])
    assert succeed("list", group="off") == ["off-1"]
    succeed("stop", "off-1", group="off")
    assert succeed("list", group="off") == []


def test_a_machine_without_a_name_tag_does_not_disturb_its_group(ec2: Any) -> None:
    succeed("start", "bare-1", "bare-2", group="bare")
    known, unknown = (machines(ec2, name)[0]["InstanceId"] for name in ("bare-1", "bare-2"))
    ec2.delete_tags(Resources=[known, unknown], Tags=[{"Key": "Name"}])
    ec2.delete_tags(Resources=[unknown], Tags=[{"Key": "prism-node"}])
    succeed("start", "bare-1", "bare-3", group="bare")
    assert sorted(succeed("list", group="bare")) == ["bare-1", "bare-3"]
    succeed("stop", "bare-2", "bare-3", group="bare")
    assert succeed("list", group="bare") == ["bare-1"]
    [reservation] = ec2.describe_instances(InstanceIds=[unknown])["Reservations"]
    assert reservation["Instances"][0]["State"]["Name"] == "running"


def test_a_machine_keeps_its_node_if_its_name_tag_is_changed(ec2: Any) -> None:
    succeed("start", "renamed-1", group="renamed")
    [machine] = machines(ec2, "renamed-1")
    ec2.create_tags(Resources=[machine["InstanceId"]], Tags=[{"Key": "Name", "Value": "mine"}])
    assert succeed("list", group="renamed") == ["renamed-1"]


def test_a_machine_gets_the_settings_of_its_agent_and_hides_its_metadata(ec2: Any) -> None:
    network = ec2.describe_subnets()["Subnets"][0]
    groups = ec2.describe_security_groups()["SecurityGroups"]
    options = {
        **OPTIONS,
        "subnet": network["SubnetId"],
        "security_group": groups[0]["GroupId"],
        "spot": "true",
    }
    succeed("start", "tls-1", group="tls", options=options, tls={"tls-1": TLS})
    [found] = machines(ec2, "tls-1")
    assert found["InstanceType"] == OPTIONS["type"]
    assert found["ImageId"] == OPTIONS["image"]
    assert found["SubnetId"] == network["SubnetId"]
    assert [each["GroupId"] for each in found["SecurityGroups"]] == [groups[0]["GroupId"]]
    assert found["InstanceLifecycle"] == "spot"
    assert found["MetadataOptions"]["HttpTokens"] == "required"
    assert found["MetadataOptions"]["HttpPutResponseHopLimit"] == 1
    attribute = {"InstanceId": found["InstanceId"], "Attribute": "userData"}
    encoded = ec2.describe_instance_attribute(**attribute)["UserData"]["Value"]
    zone = "$(cloud-init query v1.availability_zone)"
    check_user_data(base64.b64decode(encoded).decode(), "tls-1", zone)


def test_a_launch_template_can_have_the_type_and_the_image(ec2: Any) -> None:
    data = {"InstanceType": "c7i.large", "ImageId": "ami-5678abcd"}
    created = ec2.create_launch_template(LaunchTemplateName="nodes", LaunchTemplateData=data)
    template = created["LaunchTemplate"]["LaunchTemplateId"]
    succeed("start", "own-1", options={"region": OPTIONS["region"], "template": template})
    assert machines(ec2, "own-1")[0]["InstanceType"] == "c7i.large"


SPOT_MACHINE = """<Answer><reservationSet><item><instancesSet><item><instanceId>i-1</instanceId>
<instanceState><name>running</name></instanceState><instanceLifecycle>spot</instanceLifecycle>
<tagSet><item><key>Name</key><value>cpu-1</value></item></tagSet>
</item></instancesSet></item></reservationSet></Answer>"""
MARKED = """<Answer><spotInstanceRequestSet><item><instanceId>i-1</instanceId></item>
</spotInstanceRequestSet></Answer>"""
REFUSAL = """<Response><Errors><Error><Code>{}</Code><Message>It failed. See the manual.</Message>
</Error></Errors></Response>"""


class ScarceEc2(Service):
    """Takes its only machine away soon, and answers each start with the error `code`."""

    code = ""

    def answer(self, request: Request) -> Answer:
        check_ec2(request)
        if b"Action=RunInstances" in request.content:
            return Answer(400, REFUSAL.format(self.code))
        return Answer(200, MARKED if b"marked-for-termination" in request.content else SPOT_MACHINE)


def test_spot_machines_end_and_starts_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with ScarceEc2().run() as cloud:
        monkeypatch.setenv("AWS_ENDPOINT_URL", cloud.address)
        assert succeed("list") == ["cpu-1 ending"]
        for code, reason in (
            ("UnauthorizedOperation", "do not allow ec2:RunInstances"),
            ("Unsupported", "AWS refused RunInstances: It failed"),
        ):
            cloud.code = code
            assert fail("start", "cpu-2").endswith(reason)
        cloud.code = "IdempotentParameterMismatch"  # a repeated start with another certificate
        succeed("start", "cpu-2")
        others = {"subnet": "subnet-1", "security_group": "sg-1,sg-2", "template": "lt-1"}
        succeed("start", "cpu-2", options={**OPTIONS, **others, "spot": "true"})
        succeed("stop", "cpu-1")


def test_wrong_settings_are_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    assert fail("list", options={}) == "the option `region` is missing"
    assert "there is no option `subnt`" in fail("list", options={**OPTIONS, "subnt": "a"})
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    assert "there are no AWS credentials" in fail("list")
