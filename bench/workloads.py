"""All workloads of `make bench`, with their clusters."""

from functools import partial
from typing import Final

from bench.clusters import real, simulated
from bench.etcd import ETCD
from bench.faults import FAULTS, MANY_NODES
from bench.growth import GROWTH, growing
from bench.images.run import IMAGES
from bench.large_steps.cases import LARGE_STEPS
from bench.machines import MACHINES
from bench.scale.cluster import LIMITS
from prism_cli.bench.control_plane import CONTROL_PLANE, FULL_CLUSTER
from prism_cli.bench.runner import Part
from prism_cli.bench.sandboxes import SANDBOXES

PARTS: Final = (
    Part(real, SANDBOXES),
    Part(partial(simulated, 20), (*CONTROL_PLANE, *FAULTS)),
    # Control nodes remember the requests of other workloads for an hour, which needs memory.
    Part(partial(simulated, 20), (FULL_CLUSTER,)),
    Part(partial(simulated, 1000), MANY_NODES),
    Part(partial(simulated, 0), ETCD),
    Part(growing, GROWTH),
    IMAGES,
    LARGE_STEPS,
    MACHINES,
    *LIMITS,
)
