"""Creates the object "x" of each kind that can be removed by its name."""

from collections.abc import Callable

from prism_contract.downloads import version_name
from prism_contract.image_names import SNAPSHOT
from prism_control.state.commands import SetRegistryLogin
from prism_control.state.node_groups import NodeGroupRow, PutNodeGroup
from prism_control.state.objects import Kind
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.regions import PutRegions, RegionRow
from prism_control.state.secrets import PutSecret, RegistryLogin, SecretRow
from prism_control.state.volumes import CreateVolume
from tests.rigs.leader import Leader
from tests.rigs.state_builders import register

#: Creates the object of each removal, at the time of the leader.
CREATES: dict[str, Callable[[Leader], object]] = {
    "DeleteImage": lambda it: it.save("x:latest", create_ms=it.now_ms),
    "DeleteNode": lambda it: it.run(register(name="x")),
    "DeleteNodeGroup": lambda it: it.run(PutNodeGroup(NodeGroupRow("x", "p", 1), is_new=True)),
    "DeleteProject": lambda it: it.run(CreateProject("", "x", NO_QUOTA, 1, project_id="pj-1")),
    "DeleteRecording": lambda it: it.save(
        version_name("x", 1), kind=Kind.RECORDING, create_ms=it.now_ms
    ),
    "DeleteRegion": lambda it: it.run(PutRegions((RegionRow("x", "cl-x", (), b"x", it.now_ms),))),
    "DeleteSecret": lambda it: it.run(PutSecret(SecretRow("x", "value"))),
    "DeleteSnapshot": lambda it: it.save(SNAPSHOT + "x", create_ms=it.now_ms),
    "DeleteVolume": lambda it: it.run(CreateVolume("x", "vol-1", 2**30)),
    "Logout": lambda it: it.run(SetRegistryLogin(RegistryLogin("x.example", "me", "password"))),
}
