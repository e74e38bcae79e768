"""Requests and answers with long lists take little time."""

import time
from functools import partial
from unittest.mock import Mock

import pytest
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.egress import parse_cidr
from prism_contract.errors import InvalidArgumentError
from prism_control.api.sandboxes.forks import check_fork
from prism_control.api.sandboxes.listing import Listing
from prism_control.api.sandboxes.network import parse_network
from prism_control.api.sandboxes.specs import parse_create
from prism_control.data.images.lookup import merge_images


def test_a_wide_network_rule_is_checked_quickly() -> None:
    began_s = time.thread_time()
    for _ in range(500):
        parse_cidr("0.0.0.0/0", "cidr")
    assert time.thread_time() - began_s < 0.5


async def test_the_names_of_an_image_are_merged_in_linear_time() -> None:
    names = [f"{it:05}" for it in range(5000)]
    began_s = time.thread_time()
    [image] = await merge_images(image_pb2.Image(references=[it]) for it in reversed(names))
    assert time.thread_time() - began_s < 1
    assert image.references == names


async def test_lists_are_counted_before_their_items_are_read() -> None:
    refused = partial(pytest.raises, InvalidArgumentError, match="must have at most")
    with refused():
        await Listing(Mock()).page(
            pb.ListSandboxesRequest(states=[pb.SANDBOX_STATE_READY] * 101), Mock()
        )
    with refused():
        check_fork(
            pb.ForkSandboxRequest(sandbox="a", spec=pb.SandboxSpec(mounts=[pb.Mount()] * 65))
        )
    rule = pb.EgressName(name="a", ports=[pb.PortRange()] * 17)
    with refused():
        parse_network(pb.Network(mode=pb.NETWORK_MODE_EGRESS, allow_dns=[rule]), "network")
    spec = pb.SandboxSpec(start_command=pb.StartCommand(args=[""] * 40_000))
    with refused():
        parse_create(pb.CreateSandboxRequest(spec=spec))


def test_the_spec_of_a_fork_has_a_size_limit() -> None:
    spec = pb.SandboxSpec(env={"A": "a" * 600_000})
    with pytest.raises(InvalidArgumentError, match="bytes; use at most"):
        check_fork(pb.ForkSandboxRequest(sandbox="a", spec=spec))
