"""Runs code and opens sockets in other network namespaces.

A network namespace belongs to a thread. The agent's own threads never change theirs: code for
another namespace runs in a new thread, which ends afterwards.
"""

import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from prism_agent.linux.libc import check, libc
from prism_contract.threads import run_in_thread

_Result = TypeVar("_Result")

#: From <linux/sched.h>.
_CLONE_NEWNET: Final = 0x4000_0000


def enter_network_namespace(namespace: int) -> None:
    """Move this thread into a network namespace, given by a file descriptor.

    Call this only in a thread of `run_in_new_thread`.
    """
    check(libc.setns(namespace, _CLONE_NEWNET), "enter a network namespace")


def enter_new_network_namespace() -> None:
    """Create a network namespace, and move this thread into it.

    Call this only in a thread of `run_in_new_thread`.
    """
    check(libc.unshare(_CLONE_NEWNET), "create a network namespace")


async def run_in_new_thread(work: Callable[[], _Result]) -> _Result:
    """Run a blocking function in a new thread that ends afterwards, and return its result.

    The function may change the namespaces of its thread. Sockets and processes that it creates
    belong to those namespaces.
    """
    executor = ThreadPoolExecutor(1, "prism-network")
    try:
        return await run_in_thread(work, pool=executor)
    finally:
        executor.shutdown(wait=False)


async def open_socket(
    namespace: int, family: socket.AddressFamily, kind: socket.SocketKind = socket.SOCK_STREAM
) -> socket.socket:
    """Return a new non-blocking socket that belongs to a network namespace.

    Any thread may use the socket.

    Args:
        namespace: A file descriptor of the namespace.
        family: AF_INET or AF_INET6.
        kind: SOCK_STREAM or SOCK_DGRAM.

    Raises:
        OSError: The kernel refused to create the socket or to enter the namespace.
    """

    def open_in_namespace() -> socket.socket:
        enter_network_namespace(namespace)
        return socket.socket(family, kind | socket.SOCK_NONBLOCK)

    return await run_in_new_thread(open_in_namespace)
