"""Handles a node's report of a forged image on the leader.

The report itself can be false. So the leader removes nothing: each node checks its own replica.
"""

import logging
import time
from collections import Counter
from typing import Final

from prism.image.v1 import image_pb2 as pb
from prism.image.v1 import image_pb2_grpc

from prism_contract.image_names import short_name
from prism_contract.names import shorten
from prism_control.calls.agent_calls import (
    AGENT_TIMEOUT_S,
    ask_some,
    call_agent,
    call_options,
    ready_nodes,
)
from prism_control.calls.context import ApiContext
from prism_control.data import records
from prism_control.data.copies.first_pulls import FirstPulls
from prism_control.state.nodes import NodeRow

logger = logging.getLogger(__name__)

#: The counts of reports start again from zero after this time.
_WINDOW_S: Final = 60.0
#: Reports of one node that are handled in a window. Each report causes a call to every node.
_NODE_REPORTS_MAX: Final = 10
_UNKNOWN: Final = "unknown to this leader"


class ForgeryHandler:
    """Serves ReportForgery on the leader."""

    def __init__(self, api: ApiContext, first_pulls: FirstPulls) -> None:
        self._api = api
        self._first_pulls = first_pulls
        #: In the current window: the number of reports by node id, and the images about which nodes
        #: were notified.
        self._reports = Counter[str]()
        self._announced_digests: set[str] = set()
        self._window_end_s = 0.0

    async def report(self, reporter: NodeRow, request: pb.ReportForgeryRequest) -> None:
        """Log which node has indexed an image, and let all other nodes check it."""
        records.check_ids(reporter.name, request.digest, request.content_digest)
        if time.monotonic() >= self._window_end_s:
            self._window_end_s = time.monotonic() + _WINDOW_S
            self._reports.clear()
            self._announced_digests.clear()
        self._reports[reporter.id] += 1
        if self._reports[reporter.id] > _NODE_REPORTS_MAX:
            return
        machine = self._api.machine()
        name = short_name(request.image)
        indexer_id = self._first_pulls.forget(name, request.digest, request.content_digest)
        row = machine.catalogue.rows.get(name)
        # If the image comes from another region, its node has not indexed it.
        if row is not None and row.content_digest == request.content_digest and not row.origin:
            indexer_id = indexer_id or row.node_id
        indexer = machine.node(indexer_id) if indexer_id else None
        logger.error(
            "a node has found a forged image: one of these two nodes is broken or hostile",
            extra={
                "image": shorten(row.name if row else name, 300),
                "digest": request.digest,
                "indexed_by": indexer.name if indexer else indexer_id or _UNKNOWN,
                "reported_by": reporter.name,
            },
        )
        if request.content_digest in self._announced_digests:
            return
        self._announced_digests.add(request.content_digest)
        # The other nodes must not learn the name.
        hint = pb.ReportForgeryRequest(content_digest=request.content_digest)

        async def tell(node: NodeRow) -> None:
            agent: image_pb2_grpc.ImageTransferServiceAsyncStub
            agent = image_pb2_grpc.ImageTransferServiceStub(self._api.channel_to(node))
            await call_agent(agent.ReportForgery(hint, **call_options(AGENT_TIMEOUT_S)), node.name)

        await ask_some((node for node in ready_nodes(machine) if node.id != reporter.id), tell)
