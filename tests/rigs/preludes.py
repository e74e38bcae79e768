"""Python code that a daemon runs before its `main`, to shorten its times."""

#: For agents whose transfers must fail: they make all attempts, but ten times as fast.
QUICK_RETRIES = """
from prism_agent.data.chunks import fetcher
from prism_agent.data.replicas import cluster_images
from prism_agent.data.snapshots import fetch
from prism_agent.sandboxes import pull
pull._OUTAGE_S /= 30
cluster_images._RETRY_S /= 10
fetch._RETRY_S /= 10
fetcher._FAIL_FAST_S /= 10
"""


def short_lease(seconds: float) -> str:
    """Return code for control nodes: a silent node is lost after about this time."""
    return f"""
from functools import partial
from prism_control.scheduler import liveness
liveness.LivenessConfig = partial(
    liveness.LivenessConfig, lease_heartbeats={seconds}, lease_ms_min=0, margin_ms=0
)
"""
