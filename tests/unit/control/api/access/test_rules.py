"""The table of permissions gives each role what docs/security.md says, and no more.

Other tests check that control nodes follow the table, so they cannot notice a wrong row.
"""

import pytest

from prism_control.api.access import rules
from prism_daemon_base.caller import Role

#: What each role adds to the one before it. Everything else is for operators.
_ADDED = {
    Role.VIEWER: """
        GetCaller EndLogin GetSandbox ListSandboxes WatchSandboxes MeasureSandboxes ListExecs
        ListConnections CreateGrant
        WatchExecs GetExec StreamLogs GetProject ListProjects ListUsage ListSnapshots GetSnapshot
        ListRecordings GetRecording ListHistories CountHistories GetHistory ListSteps
        SummarizeHistories
        ListVolumes GetVolume ListImages GetImage ListNodes GetNode WatchNodes GetResources
        GetHealth ListRegions GetCluster WatchCluster ListControlNodes
    """,
    Role.USER: """
        CreatePortTicket CreateSandbox BatchCreateSandboxes UpdateSandbox StopSandbox StartSandbox
        PauseSandbox ResumeSandbox DeleteSandbox BatchDeleteSandboxes Exec AttachExec KillExec
        ReverseForward ForwardPort
        ReadFile WriteFile WriteFiles ListFiles WatchFiles StatFile MakeDirectory MoveFile
        RemoveFile MakeLink ReadArchive WriteArchive CreateSnapshot DeleteSnapshot CreateVolume
        DeleteRecording DeleteHistory AnnotateHistory
        DeleteVolume ListSecrets PullImage ImportImage ExportImage CommitSandbox ListLogins
        PrepareImport FindCause
        ForkSandbox RestoreSandbox
        ListChanges ReadChanges ReadSnapshotFile ListSnapshotFiles StatSnapshotFile
        ReadSnapshotArchive
    """,
    Role.ADMIN: """
        ListTokens CreateToken RotateToken RevokeToken CreateSecret DeleteSecret DeleteImage
        PushImage Login Logout
    """,
}


@pytest.mark.parametrize("role", _ADDED, ids=lambda role: role.name)
def test_a_role_has_only_its_calls(role: Role) -> None:
    found = [path.rpartition("/")[2] for path, needed in rules.ROLES.items() if needed is role]
    assert sorted(found) == sorted(_ADDED[role].split())


def test_anonymous_clients_can_only_check_health_log_in_and_join() -> None:
    services = {path.split("/")[1].rpartition(".")[2] for path in rules.PUBLIC}
    assert services == {"Health", "ServerReflection", "LoginService", "JoinService"}
    assert not rules.PUBLIC & (rules.ROLES.keys() | rules.AGENTS)


def test_only_the_state_of_the_control_plane_is_shown_with_unconfirmed_tokens() -> None:
    names = {path.rpartition("/")[2] for path in rules.DIAGNOSTIC}
    assert names == {"GetCluster", "WatchCluster", "ListControlNodes"}
