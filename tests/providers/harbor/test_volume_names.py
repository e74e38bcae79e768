"""The volumes that the trials of a task share."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from harbor.models.task.config import EnvironmentConfig, NetworkMode, NetworkPolicy
from harbor.models.trial.paths import TrialPaths

from prism_client.containers.volumes import volume_name
from prism_client.integrations.harbor import PrismEnvironment

COMPOSE = """
services: {main: {volumes: ["my_data:/data"]}}
volumes: {my_data: {external: true}}
"""


async def test_a_shared_volume_of_the_first_release_stays_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "docker-compose.yaml").write_text(COMPOSE)
    start = AsyncMock(side_effect=NotImplementedError)
    monkeypatch.setattr(PrismEnvironment, "_start_services", start)
    environment = PrismEnvironment(
        *(tmp_path, "task", "task__env", TrialPaths(trial_dir=tmp_path / "trial")),
        EnvironmentConfig(docker_image="host"),
        network_policy=NetworkPolicy(network_mode=NetworkMode.NO_NETWORK),
    )
    with pytest.raises(NotImplementedError):
        await environment.start(force_build=False)
    assert start.call_args.args[0].old_volume_names == {volume_name("my_data"): "my-data"}
