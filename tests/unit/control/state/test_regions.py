"""What a region accepts of others."""

from msgspec.structs import replace

from prism_control.state.commands import CreateGang, DeleteSandbox, Member, UpdateSandbox
from prism_control.state.model import SandboxState
from prism_control.state.projects import (
    NO_QUOTA,
    CreateProject,
    DeleteProject,
    ProjectAmounts,
    ProjectRow,
    Quota,
    UpdateProject,
)
from prism_control.state.regions import (
    LeaveRegions,
    PassOn,
    PutRegions,
    RegionAccess,
    RegionRow,
    SetRegionUse,
    SharedProject,
)
from prism_control.state.requests import REQUEST_KEPT_MS
from prism_control.state.results import Ok, Refused
from prism_control.state.tokens import PutToken, RemoveToken, TokenRow
from prism_control.state.volumes import CreateVolume
from tests.rigs.state_builders import Driver, create, restored, spec
from tests.unit.control.state.regions import ACCESS, SEARCH, TOKEN, WEST

ASIA = RegionRow("asia", "cl-a", ("a1:8008",), b"asia's secret", 5)


def test_tokens_of_a_region_work_until_it_leaves_and_its_projects_stay():
    driver = Driver()
    driver.run(PutRegions((WEST,)), ACCESS)
    table = driver.machine.tokens
    assert table.with_digest(b"ann's secret") == TOKEN
    assert table.by_digest[b"west's secret"].name == "(region west)"
    assert not table.rows
    assert driver.machine.project("search").quota == Quota(sandboxes=3)
    driver.run(replace(ACCESS, tokens=()))
    assert list(table.by_digest) == [b"west's secret"]
    driver.run(ACCESS, PutRegions((replace(WEST, is_gone=True, change_ms=6),)))
    assert table.by_digest == {}
    assert driver.machine.project("search").region == ""
    driver.run(PutRegions((WEST,)))
    assert driver.machine.regions() == [], "the row is older than its end"


def test_other_regions_get_every_setting_of_a_project():
    local = {"region", "revision", "create_revision"}
    assert set(SharedProject.__struct_fields__) == set(ProjectRow.__struct_fields__) - local


def test_a_project_with_sandboxes_stays_when_its_region_removes_it():
    driver = Driver()
    driver.run(PutRegions((WEST,)), ACCESS, replace(create("s"), project="search"))
    (refused,) = driver.run(DeleteProject("search"))
    assert isinstance(refused, Refused)
    assert refused.message == "project 'search' belongs to the region west: use --region west"
    driver.run(replace(ACCESS, projects=()))
    assert driver.machine.project("search").region == ""


def test_a_removed_project_stays_for_what_it_has_saved_here_but_its_tokens_end():
    driver = Driver()
    own = replace(TOKEN, id="tk-2", name="bob", digest=b"bob's secret")
    driver.run(PutRegions((WEST,)), replace(ACCESS, needs_tokens=True), PutToken(own))
    assert driver.machine.tokens.find(own.id) is not None
    owner = driver.machine.image_owner("search")
    row = driver.save(f"snapshot://{owner}/ready")
    driver.run(replace(ACCESS, tokens=(), projects=()))
    assert driver.machine.has_project("search")
    assert driver.machine.image_owner("search") == owner
    assert list(restored(driver.machine).catalogue.rows.values()) == [row]
    assert driver.machine.tokens.find(own.id) is None
    driver.run(DeleteProject("search"))
    assert not driver.machine.catalogue.rows


def test_copies_from_other_regions_go_with_their_project():
    driver = Driver()
    driver.run(PutRegions((WEST,)), ACCESS)
    reference = f"snapshot://{driver.machine.image_owner('search')}/ready"
    driver.save(reference, origin="west", base="sha256:1")
    driver.run(replace(ACCESS, projects=()))
    assert not driver.machine.has_project("search")
    assert not driver.machine.catalogue.rows


def test_own_projects_and_tokens_come_first():
    driver = Driver()
    own = replace(TOKEN, id="tk-2", role=4, project="", project_id="")
    driver.run(
        CreateProject("r", "search", NO_QUOTA, 1), PutToken(own), PutRegions((WEST,)), ACCESS
    )
    assert driver.machine.project("search").quota == NO_QUOTA
    assert driver.machine.tokens.by_digest[own.digest].id == "tk-2"
    driver.run(LeaveRegions())
    assert driver.machine.tokens.by_digest[own.digest].id == "tk-2"
    assert driver.machine.has_project("search")


def test_a_quota_holds_for_the_sum_of_all_regions():
    driver = Driver()
    driver.run(PutRegions((WEST,)), ACCESS, SetRegionUse("cl-w", (("pj-1", ProjectAmounts(2)),)))
    driver.run(ACCESS, create("s1", project="search"))
    copy = restored(driver.machine)
    assert copy.tokens.by_digest == driver.machine.tokens.by_digest
    assert copy.used_elsewhere("search") == ProjectAmounts(2)
    refused = driver.run_one(create("s2", project="search"))
    assert refused.message == "project 'search': 3 of 3 sandboxes in use"
    driver.run(PutRegions((replace(WEST, is_gone=True, change_ms=6),)))
    assert isinstance(driver.run_one(create("s2", project="search")), Ok)


def test_the_first_decision_about_a_request_stands():
    driver = Driver()
    passed_on, again, late = driver.run(
        PassOn("r1", b"f", "west"), PassOn("r1", b"f", "asia"), create("s1", "r1")
    )
    assert passed_on == again == late == driver.machine.answer_to("r1", "")
    members = (Member("r1", b"f", "s1", "a"), Member("r3", b"f", "s3", "b"))
    assert driver.run_one(CreateGang(members, spec())) == passed_on
    assert driver.machine.sandbox_count == 0
    created, late = driver.run(create("s2", "r2"), PassOn("r2", b"f", "west"))
    assert isinstance(created, Ok)
    assert late == created


def test_a_later_project_of_the_same_name_gets_nothing_of_the_first():
    driver = Driver()
    driver.run(PutRegions((WEST,)), ACCESS)
    owner = driver.machine.image_owner("search")
    driver.run(replace(ACCESS, projects=(replace(ACCESS.projects[0], id="pj-2"),)))
    assert driver.machine.image_owner("search") != owner
    assert driver.machine.tokens.find(TOKEN.id) is None
    used = SetRegionUse("cl-w", (("pj-3", ProjectAmounts(1)),))
    own = CreateProject("r", "own", NO_QUOTA, 1, project_id="pj-3")
    *_, refused = driver.run(own, used, DeleteProject("own"))
    assert "has sandboxes or volumes in other regions" in refused.message


def test_a_gang_cannot_use_a_request_id_a_second_time():
    driver = Driver()
    driver.run(create("s1", "r1"), PassOn("r2", b"f", "west"))
    for ids in (("r1", "a"), ("b", "r1"), ("c", "r2"), ("d", "d")):
        names = [f"{ids[0]}{ids[1]}{number}" for number in range(2)]
        members = tuple(map(Member, ids, (b"f", b"f"), names, names))
        driver.run(CreateGang(members, spec()))
    driver.run(after_ms=REQUEST_KEPT_MS + 1)  # removes each id exactly once
    assert driver.machine.sandbox_count == 1


def test_a_region_needs_tokens_as_soon_as_another_one_does():
    driver = Driver()
    driver.run(PutRegions((WEST,)), RegionAccess("cl-w"))
    assert not driver.machine.tokens.required
    driver.run(RegionAccess("cl-w", needs_tokens=True), LeaveRegions())
    assert restored(driver.machine).tokens.required


def test_a_project_follows_its_region_again_after_a_new_join():
    driver = Driver()
    original = replace(ACCESS.projects[0], create_ms=3, request_id="r")
    driver.run(PutRegions((WEST,)), replace(ACCESS, projects=(original,)), LeaveRegions())
    changed = replace(original, regions="west")
    # A region that has also kept the project is not its owner.
    driver.run(PutRegions((WEST,)), replace(ACCESS, projects=(replace(changed, request_id=""),)))
    assert driver.machine.allows_region("search", "east")
    assert driver.machine.regions_with_project_settings("search") == ["west"]
    driver.run(replace(ACCESS, projects=(changed,)))
    assert not driver.machine.allows_region("search", "east")
    assert driver.machine.regions_with_project_settings("search") == []


def test_projects_of_two_regions_share_nothing_but_their_name():
    driver = Driver()
    own = CreateProject("r", "search", NO_QUOTA, 1, project_id="pj-2")
    driver.run(
        own, PutRegions((WEST,)), ACCESS, SetRegionUse("cl-w", (("pj-1", ProjectAmounts(2)),))
    )
    machine = restored(driver.machine)
    assert machine.tokens.with_digest(TOKEN.digest) is None
    assert machine.tokens.of_region("cl-w") == []
    assert machine.used_elsewhere("search") == ProjectAmounts()
    assert machine.has_project_name_conflict(WEST, "search")
    # It was requested for the earlier project, and is committed when there is a new one.
    late = PutToken(replace(TOKEN, id="tk-2", role=4))
    assert isinstance(driver.run_one(late), Refused)


def test_a_revoked_token_of_another_region_stays_revoked_until_that_region_removes_it():
    driver = Driver()
    access = replace(ACCESS, needs_tokens=True)
    driver.run(PutRegions((WEST,)), replace(access, is_suspended=True), RemoveToken(TOKEN.id))
    driver.run(PutRegions((replace(WEST, is_gone=True, change_ms=6),)))
    driver.run(PutRegions((replace(WEST, change_ms=7),)), access)
    assert restored(driver.machine).tokens.find(TOKEN.id) is None
    driver.run(replace(access, tokens=()))
    assert driver.machine.tokens.revoked == {}


def test_a_region_learns_of_a_revocation_from_any_other_one():
    driver = Driver()
    own = TokenRow("tk-2", "root", 4, "", b"own secret")
    revocations = RegionAccess("cl-a", revoked=(TOKEN.id, own.id))
    driver.run(PutToken(own), PutRegions((WEST, ASIA)), revocations, ACCESS)
    # Asia has heard from west that the token is removed, but this region has not.
    driver.run(RegionAccess("cl-a"))
    assert [driver.machine.tokens.find(each.id) for each in (TOKEN, own)] == [None, None]


def test_volumes_and_larger_limits_count_with_those_of_other_regions():
    driver = Driver()
    limited = replace(SEARCH, quota=Quota(cpu_millicores=2000, volumes=1))
    used = ProjectAmounts(cpu_millicores=1000, volumes=1)
    driver.run(PutRegions((WEST,)), replace(ACCESS, projects=(limited,)))
    driver.run(SetRegionUse("cl-w", (("pj-1", used),)))
    driver.create_in_state(SandboxState.READY, project="search")
    refused = driver.run_one(UpdateSandbox("", b"", "s1", cpu_millicores=1001, project="search"))
    assert "1.5 cores of 2 cores in use" in refused.message
    refused = driver.run_one(CreateVolume("search/data", "v1", 1 << 30))
    assert "1 of 1 volumes in use" in refused.message


def test_a_project_is_changed_only_in_its_own_region():
    driver = Driver()
    *_, refused = driver.run(PutRegions((WEST,)), ACCESS, UpdateProject("search", NO_QUOTA, 1))
    assert isinstance(refused, Refused)
    assert driver.machine.project("search").quota == SEARCH.quota


def test_a_removed_project_stays_for_its_histories():
    driver = Driver()
    driver.run(PutRegions((WEST,)), ACCESS, create(project="search", history_ms=1000))
    driver.run(DeleteSandbox("", b"", "s1", project="search"), replace(ACCESS, projects=()))
    assert driver.machine.histories.rows["s1"].expire_ms
