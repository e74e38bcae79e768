"""Sandboxes, their snapshots and their saves keep the objects that they mount."""

from msgspec.structs import replace

from prism_contract.image_names import SHARED, add_owner
from prism_control.state import commands as c
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.objects import PinMounts, SavedRow
from prism_control.state.specs import ImageMount, mounted_by
from tests.rigs.state_builders import restored
from tests.unit.control.state.catalogues import State


def mount(state: State, sandbox_id: str, name: str, digest: str = "") -> tuple[str, ...]:
    """Start a sandbox with one mount, and return its pins."""
    mounts = (ImageMount(name, "/data", digest=digest),)
    return mounted_by(
        state.create_in_state(SandboxState.STARTING, sandbox_id, image_mounts=mounts).spec
    )


def delete(state: State, sandbox_id: str) -> None:
    state.run(c.DeleteSandbox("", b"", sandbox_id))
    state.report(ObservedState.DELETED, sandbox_id)


def test_a_sandbox_pins_what_it_mounts_until_it_is_deleted() -> None:
    state = State()
    first = state.save("data:1")
    assert mount(state, "s1", "data:1") == (first.reference,)
    state.remove(state.save("data:1"))
    assert state.live() == list(restored(state.machine).catalogue.rows) == [first.reference]
    delete(state, "s1")
    assert not state.live()


def test_a_snapshot_keeps_what_its_sandbox_had_mounted() -> None:
    state = State()
    data = state.save("snapshot://data", expire_ms=2**50)
    mount(state, "s1", data.name)
    save = state.begin_save("snapshot://ready", of="s1", copies=2)
    state.remove(data)
    delete(state, "s1")
    restored(state.machine)
    state.run(save)
    assert restored(state.machine).catalogue.needs.copies_of(data) == 2
    assert mount(state, "by-name", data.name) == ()
    assert mount(state, "copy", data.name, data.id) == (data.reference,)
    delete(state, "copy")
    state.remove(*save.rows)
    assert not state.live()


def test_a_restart_does_not_change_the_replicas_that_a_chain_of_mounts_should_have() -> None:
    state = State()
    data = state.save("snapshot://data")
    middle = state.save("snapshot://middle", mounted=(data.reference,))
    state.save("snapshot://top", mounted=(middle.reference,), copies=2)
    for machine in (state.machine, restored(state.machine)):
        assert machine.catalogue.needs.copies_of(data) == 2


def test_a_digest_finds_nothing_under_another_name_or_of_another_project() -> None:
    state = State()
    data = state.save("data:1")
    mount(state, "s1", "data:1")
    assert mount(state, "s2", "other:1", data.id) == ()
    assert mount(state, "s3", "evals.17//data:1", data.id) == ()
    assert mount(state, "s4", "data:1", "another") == ()


def test_a_removed_shared_image_is_found_only_for_the_project_whose_snapshot_mounts_it() -> None:
    state = State()
    of_evals = "evals.17//data:1"
    data = state.save(add_owner(SHARED, "data:1"))
    assert mount(state, "s1", "data:1") == (data.reference,)
    assert mount(state, "s2", of_evals, data.id) == (data.reference,)
    delete(state, "s2")
    state.save("snapshot://ready", of="s1")
    state.remove(data)
    assert mount(state, "s3", of_evals, data.id) == ()
    assert mount(state, "copy", "data:1", data.id) == (data.reference,)


def test_a_copy_finds_a_removed_image_that_its_original_has_mounted_by_digest() -> None:
    state = State()
    data = state.save(add_owner(SHARED, "data:1"), id=f"sha256:{'1' * 64}")
    assert mount(state, "s1", data.id) == (data.reference,)
    assert mount(state, "s2", f"docker.io/library/{data.id}") == (data.reference,)
    state.save("snapshot://ready", of="s1")
    state.remove(data)
    assert mount(state, "new", data.id) == ()
    assert mount(state, "copy", data.id, data.id) == (data.reference,)


def test_a_pulled_image_becomes_an_object_only_for_the_mounts_that_wait_for_it() -> None:
    state = State()
    for key, name, digest in (("s1", "tool:1", ""), ("s2", "tool:1", "old"), ("s3", "tool:2", "")):
        mount(state, key, name, digest)
    save = state.begin_save("tool:1", is_named=False, id="new")
    state.run(PinMounts(("s1", "s2", "s3", "gone"), "tool:1", "new", save))
    pins = [mounted_by(row.spec) for row in state.machine.sandboxes()]
    assert pins == [(save.rows[0].reference,), (), ()]
    delete(state, "s1")
    assert not state.live()


def test_a_long_chain_of_mounted_snapshots_is_removed_with_its_last_one() -> None:
    state = State()
    catalogue = state.machine.catalogue
    rows = list[SavedRow]()
    first = state.save("snapshot://first")
    for number in range(3000):
        below = (rows[-1] if rows else first).reference
        rows.append(replace(first, reference=f"{first.reference}{number}", mounted=(below,)))
        catalogue.add(rows[-1])  # it takes the name
    catalogue.remove_name(rows[-1].reference)
    assert not state.live()
