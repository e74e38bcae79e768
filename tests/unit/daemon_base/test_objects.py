"""The references of objects, and the names that users see in their place."""

import pytest

from prism_contract.errors import InvalidArgumentError, NotFoundError
from prism_contract.image_names import parse_image, short_name, snapshot_name, split_owner
from prism_daemon_base import objects

LEASE = "0123456789ab-7"


@pytest.mark.parametrize("owner", ["", "evals.17"])
@pytest.mark.parametrize("is_snapshot", [False, True])
def test_clients_cannot_write_a_reference_but_only_its_unknown_name(owner, is_snapshot):
    reference = objects.object_reference(owner, LEASE, 3, is_snapshot=is_snapshot)
    assert objects.lease_of(reference) == LEASE
    assert split_owner(reference)[0] == owner
    assert short_name(reference) == reference
    parse = snapshot_name if is_snapshot else parse_image
    name = objects.unknown_name(reference)
    with pytest.raises(InvalidArgumentError):
        parse(split_owner(reference)[1])
    assert parse(split_owner(name)[1])
    assert objects.unknown_reference(name) == reference


@pytest.mark.parametrize(
    "text", ["", "app:1", f"app@{LEASE}-0", f"@{LEASE}", f"@{LEASE}-0\n", f"@{LEASE}{'9' * 20}-0"]
)
def test_other_texts_are_no_objects(text):
    assert not objects.is_object(text)
    assert not objects.unknown_reference(text)


def test_an_error_has_the_name_in_the_place_of_the_id():
    with pytest.raises(NotFoundError) as caught, objects.known_as("snapshot://evals.17/ready"):
        raise NotFoundError(f"there is no @{LEASE}-0")
    assert str(caught.value) == caught.value.message == "there is no ready"
