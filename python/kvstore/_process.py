"""What the package does for the whole process, at a fork and at exit."""

import _socket
import atexit
import contextlib
import os
import socket
import sys
from typing import NamedTuple

from . import _held, _log, _native
from ._calls import Path

# How long an exit waits for the log, for the release of all locks, and for the end of all nodes.
EXIT_SECONDS = 2.0


class Port(NamedTuple):
    type: int
    host: str
    number: int


class Resources(NamedTuple):
    directories: list[Path]
    ports: set[Port]


# The running nodes.
nodes: set[_native.Node] = set()
# What each node and each test cluster occupies. A child cannot ask them.
occupied: dict[object, Resources] = {}


class _Exit:
    """Closes what is held and stops the nodes when it is destroyed, after all modules."""

    def __init__(self) -> None:
        self.call, self.seconds = _native.Call, EXIT_SECONDS
        self.holdings, self.nodes = _held.holdings, nodes

    def __del__(self) -> None:
        releases = [holding.native.close() for holding in self.holdings.values()]
        self.call.all([self.call.leave_queues(), *releases]).finish(self.seconds)
        self.call.all([node.close() for node in self.nodes]).finish(self.seconds)


@atexit.register
def _exit() -> None:
    _log.end(EXIT_SECONDS)
    # Daemon threads and other exit handlers still run, and may rely on a lock. The interpreter
    # stops them all before it clears its modules, and it clears `sys` after the program's own.
    vars(sys)["_kvstore_exit"] = _Exit()


def _enter_child() -> None:
    nodes.clear()
    if occupied:
        _release_descriptors()
    occupied.clear()


def _release_descriptors() -> None:
    """Close a child's copies of the nodes' locks and ports, which would block their restart."""
    locks = set()
    for directory in [path for it in occupied.values() for path in it.directories]:
        # A node locks these two. Other files in its directory can be the application's.
        for name in ".", "lock":
            with contextlib.suppress(OSError):
                status = os.stat(os.path.join(directory, name))
                locks.add((status.st_dev, status.st_ino))
    ports = {port for it in occupied.values() for port in it.ports}
    found = [
        descriptor
        for descriptor, port in open_ports().items()
        if any(port._replace(host=host) in ports for host in (port.host, "0.0.0.0", "::"))
    ]
    for descriptor in map(int, os.listdir("/dev/fd")):
        with contextlib.suppress(OSError):
            status = os.fstat(descriptor)
            if (status.st_dev, status.st_ino) in locks:
                found.append(descriptor)
    with open(os.devnull, "rb") as null:
        for descriptor in found:
            # The number stays taken, in case an inherited object still refers to it.
            os.dup2(null.fileno(), descriptor, inheritable=False)


def open_ports() -> dict[int, Port]:
    """Return the local port of each of this process's Internet sockets, by its descriptor."""
    ports = {}
    # With a default timeout, wrapping a socket would make it non-blocking, also for a parent.
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    for descriptor in map(int, os.listdir("/dev/fd")):
        with contextlib.suppress(OSError):
            # The classes of gevent and eventlet would change the socket, or register it.
            found = _socket.socket(fileno=descriptor)
            try:
                if found.family in (socket.AF_INET, socket.AF_INET6):
                    ports[descriptor] = Port(found.type, *found.getsockname()[:2])
            finally:
                found.detach()
    socket.setdefaulttimeout(timeout)
    return ports


os.register_at_fork(after_in_child=_enter_child)
