"""The services that send stored HTTP responses to other nodes, and save recordings."""

import contextlib
from collections.abc import AsyncIterator

from prism.agent.v1 import downloads_pb2 as pb
from prism.agent.v1 import downloads_pb2_grpc

from prism_agent.api.requests import Context
from prism_agent.network.downloads.manager import DownloadManager


class DownloadService(
    downloads_pb2_grpc.AnswerServiceServicer, downloads_pb2_grpc.RecorderServiceServicer
):
    """Implements AnswerService and RecorderService."""

    def __init__(self, downloads: DownloadManager) -> None:
        self._downloads = downloads

    async def ReadAnswer(
        self, request: pb.ReadAnswerRequest, context: Context
    ) -> AsyncIterator[pb.ReadAnswerResponse]:
        """Send a response to a node that has its ticket."""
        async with contextlib.aclosing(self._downloads.read_answer(request.ticket)) as parts:
            async for data in parts:
                yield pb.ReadAnswerResponse(data=data)

    async def ExtendRecording(
        self, request: pb.ExtendRecordingRequest, context: Context
    ) -> pb.ExtendRecordingResponse:
        """Store a new version of a recording."""
        return pb.ExtendRecordingResponse(image=await self._downloads.extend(request))
