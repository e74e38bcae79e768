"""Manifests and configurations that other tools than Docker write."""

import json

from prism_agent.data.images import manifests
from prism_agent.data.images.image import ImageConfig

DIGEST = manifests.digest_of(b"")


def test_a_manifest_for_this_machine_is_preferred_to_one_without_a_platform() -> None:
    platform = {"os": "linux", "architecture": manifests.ARCHITECTURE}
    entries = [{"digest": DIGEST, "size": 1}, {"digest": DIGEST, "size": 2, "platform": platform}]
    index = manifests.parse_manifest(json.dumps({"manifests": entries}).encode())
    assert manifests.choose_manifest(index).size == 2


def test_a_setting_that_is_null_has_its_default() -> None:
    config = manifests.config_of_rootfs(DIGEST)
    config["config"] = dict.fromkeys(("User", "WorkingDir", "StopSignal", "Env", "Cmd"))
    assert manifests.parse_config("app", json.dumps(config).encode()).settings == ImageConfig()
