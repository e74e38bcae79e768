"""Warns about requests that are missing from a recording, before a replay fails on them."""

import contextlib

from prism.recording.v1 import recording_pb2 as pb

from prism_cli.terminal.errors import print_message
from prism_client.aio.operations.recordings import get_recording
from prism_client.sync.client import Client
from prism_contract.errors import PrismError


def print_not_recorded(recording: pb.Recording) -> None:
    """Print the requests that a recording did not keep."""
    for each in recording.not_recorded:
        print_message(f"recording {recording.name} did not keep requests to {each}")


def check_recording(client: Client, downloads: str) -> None:
    """Print the requests that were not recorded, if `downloads` has the form record:NAME."""
    mode, _, name = downloads.partition(":")
    if mode == "record":
        with contextlib.suppress(PrismError):  # the command itself has succeeded
            print_not_recorded(client.run(get_recording, name))
