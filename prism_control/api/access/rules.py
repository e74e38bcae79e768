"""The one table that says which role each RPC of a control node needs.

A call that is not in this table is refused, so a new RPC needs a new row.
"""

from typing import Final

from prism_daemon_base.caller import Role

#: Short names of the roles, for the table below.
_VIEWER: Final = Role.VIEWER
_USER: Final = Role.USER
_ADMIN: Final = Role.ADMIN
_OPERATOR: Final = Role.OPERATOR

_ROLES: Final[dict[str, dict[str, Role]]] = {
    "prism.access.v1.AccessService": {
        "GetCaller": _VIEWER,
        "EndLogin": _VIEWER,
        "ListTokens": _ADMIN,
        "CreateToken": _ADMIN,
        "RotateToken": _ADMIN,
        "RevokeToken": _ADMIN,
        "CreatePortTicket": _USER,
    },
    "prism.sandbox.v1.SandboxService": {
        "GetSandbox": _VIEWER,
        "ListSandboxes": _VIEWER,
        "WatchSandboxes": _VIEWER,
        "MeasureSandboxes": _VIEWER,
        "ListExecs": _VIEWER,
        "ListConnections": _VIEWER,
        "WatchExecs": _VIEWER,
        "GetExec": _VIEWER,
        "StreamLogs": _VIEWER,
        "CreateSandbox": _USER,
        "BatchCreateSandboxes": _USER,
        "ForkSandbox": _USER,
        "UpdateSandbox": _USER,
        "StopSandbox": _USER,
        "StartSandbox": _USER,
        "RestoreSandbox": _USER,
        "PauseSandbox": _USER,
        "ResumeSandbox": _USER,
        "DeleteSandbox": _USER,
        "BatchDeleteSandboxes": _USER,
        "Exec": _USER,
        "AttachExec": _USER,
        "KillExec": _USER,
        "ForwardPort": _USER,
        "ReverseForward": _USER,
        # Files can contain secrets, so reading them needs the same role as running a program.
        "ReadFile": _USER,
        "WriteFile": _USER,
        "WriteFiles": _USER,
        "ListFiles": _USER,
        "WatchFiles": _USER,
        "StatFile": _USER,
        "MakeDirectory": _USER,
        "MoveFile": _USER,
        "RemoveFile": _USER,
        "MakeLink": _USER,
        "ReadArchive": _USER,
        "WriteArchive": _USER,
    },
    # A viewer gets an empty grant, so that the audit log shows no refusal for it.
    "prism.direct.v1.GrantService": {
        "CreateGrant": _VIEWER,
        "FindCause": _USER,
        "CreateNodeGrant": _OPERATOR,
    },
    "prism.project.v1.ProjectService": {
        # These three return only the caller's project, except to operators.
        "GetProject": _VIEWER,
        "ListProjects": _VIEWER,
        "ListUsage": _VIEWER,
        "CreateProject": _OPERATOR,
        "UpdateProject": _OPERATOR,
        "DeleteProject": _OPERATOR,
    },
    "prism.snapshot.v1.SnapshotService": {
        "ListSnapshots": _VIEWER,
        "GetSnapshot": _VIEWER,
        "CreateSnapshot": _USER,
        "DeleteSnapshot": _USER,
    },
    # These need the same role as the calls for the files of sandboxes.
    "prism.snapshot.v1.SnapshotFileService": {
        "ListChanges": _USER,
        "ReadChanges": _USER,
        "ReadSnapshotFile": _USER,
        "ListSnapshotFiles": _USER,
        "StatSnapshotFile": _USER,
        "ReadSnapshotArchive": _USER,
    },
    "prism.history.v1.HistoryService": {
        "ListHistories": _VIEWER,
        "CountHistories": _VIEWER,
        "SummarizeHistories": _VIEWER,
        "AnnotateHistory": _USER,
        "GetHistory": _VIEWER,
        # This needs the same role as reading the commands and the logs of a sandbox.
        "ListSteps": _VIEWER,
        "DeleteHistory": _USER,
    },
    "prism.recording.v1.RecordingService": {
        "ListRecordings": _VIEWER,
        "GetRecording": _VIEWER,
        "DeleteRecording": _USER,
    },
    "prism.volume.v1.VolumeService": {
        "ListVolumes": _VIEWER,
        "GetVolume": _VIEWER,
        "CreateVolume": _USER,
        "DeleteVolume": _USER,
    },
    "prism.secret.v1.SecretService": {
        "ListSecrets": _USER,
        "CreateSecret": _ADMIN,
        "DeleteSecret": _ADMIN,
    },
    "prism.image.v1.ImageService": {
        "ListImages": _VIEWER,
        "GetImage": _VIEWER,
        "PullImage": _USER,
        "ImportImage": _USER,
        "PrepareImport": _USER,
        "ExportImage": _USER,
        "CommitSandbox": _USER,
        # These two affect everybody who uses the image.
        "DeleteImage": _ADMIN,
        "PushImage": _ADMIN,
    },
    "prism.image.v1.RegistryService": {
        "ListLogins": _USER,
        # With `all_projects`, these two need the role OPERATOR.
        "Login": _ADMIN,
        "Logout": _ADMIN,
    },
    "prism.node.v1.NodeService": {
        "ListNodes": _VIEWER,
        "GetNode": _VIEWER,
        "WatchNodes": _VIEWER,
        "GetResources": _VIEWER,
        "GetHealth": _VIEWER,
        "CordonNode": _OPERATOR,
        "UncordonNode": _OPERATOR,
        "DrainNode": _OPERATOR,
        "CrashNode": _OPERATOR,
        "DeleteNode": _OPERATOR,
    },
    "prism.region.v1.RegionService": {
        "ListRegions": _VIEWER,
        "JoinRegion": _OPERATOR,
        "DeleteRegion": _OPERATOR,
    },
    "prism.region.v1.RegionExchangeService": {"ExchangeRegion": _OPERATOR},
    # Other regions make these calls. The secret of a region has the role OPERATOR.
    "prism.region.v1.RegionTransferService": {
        "FindImage": _OPERATOR,
        "ReadChunks": _OPERATOR,
        "GetSnapshot": _OPERATOR,
    },
    "prism.node.v1.NodeGroupService": {
        "ListNodeGroups": _OPERATOR,
        "GetNodeGroup": _OPERATOR,
        "CreateNodeGroup": _OPERATOR,
        "UpdateNodeGroup": _OPERATOR,
        "DeleteNodeGroup": _OPERATOR,
    },
    "prism.cluster.v1.JoinService": {
        "CreateJoinToken": _OPERATOR,
        "RevokeJoinTokens": _OPERATOR,
        "SetMachineTokens": _OPERATOR,
    },
    "prism.cluster.v1.ClusterService": {
        "GetCluster": _VIEWER,
        "WatchCluster": _VIEWER,
        "ListControlNodes": _VIEWER,
        "AddControlNode": _OPERATOR,
        "DeleteControlNode": _OPERATOR,
        "TransferLeadership": _OPERATOR,
        "Backup": _OPERATOR,
    },
}

#: Role that each call needs, by "/package.Service/Method".
ROLES: Final[dict[str, Role]] = {
    f"/{service}/{method}": role
    for service, methods in _ROLES.items()
    for method, role in methods.items()
}
#: Calls that show the state of the control plane, and so must work without a leader. Their tokens
#: are checked against this node's copy of the state, even if that copy is stale.
DIAGNOSTIC: Final = frozenset(
    {
        "/prism.cluster.v1.ClusterService/GetCluster",
        "/prism.cluster.v1.ClusterService/WatchCluster",
        "/prism.cluster.v1.ClusterService/ListControlNodes",
    }
)
#: The only calls that can be made with a ticket.
FOR_TICKETS: Final = frozenset(
    {"/prism.sandbox.v1.SandboxService/ForwardPort", "/prism.direct.v1.GrantService/CreateGrant"}
)
#: Calls that only agents make.
AGENTS: Final = frozenset(
    {
        "/prism.agent.v1.AgentGateway/Session",
        "/prism.agent.v1.AgentGateway/RenewCertificate",
        "/prism.agent.v1.AgentGateway/RenewLease",
        "/prism.agent.v1.AgentGateway/HoldLease",
        "/prism.agent.v1.AgentGateway/CheckPeer",
        "/prism.agent.v1.DownloadService/FindAnswer",
        "/prism.agent.v1.DownloadService/SaveRecording",
        "/prism.image.v1.ImageTransferService/FindImage",
        "/prism.image.v1.ImageTransferService/ReportForgery",
        "/prism.image.v1.ChunkService/ReadChunks",
    }
)
#: Calls that everybody may make. They tell nothing about the cluster, except whether it works, and
#: with which identity provider people log in.
PUBLIC: Final = frozenset(
    {
        # The handler checks the join token in the request.
        "/prism.cluster.v1.JoinService/JoinAgent",
        "/prism.access.v1.LoginService/GetLoginProvider",
        "/prism.access.v1.LoginService/StartLogin",
        "/prism.access.v1.LoginService/FinishLogin",
        "/grpc.health.v1.Health/Check",
        "/grpc.health.v1.Health/Watch",
        "/grpc.health.v1.Health/List",
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
    }
)
