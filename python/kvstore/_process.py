"""What the package does for the whole process: logging, and the work at a fork and at exit."""

import atexit
import contextlib
import logging
import os
import socket
import threading
import time
import weakref
from typing import Any, NamedTuple, Protocol

from . import _native
from ._calls import Path
from ._errors import Error

# How long an exit waits for the release of all locks, for the end of all nodes, and for the log.
EXIT_SECONDS = 2.0

logger = logging.getLogger("kvstore")


class Held(Protocol):
    _native: Any
    _inside: threading.Thread | None


class Port(NamedTuple):
    type: socket.SocketKind
    host: str
    number: int


class Resources(NamedTuple):
    directories: list[Path]
    ports: set[Port]


# Unlike a WeakSet, this can be listed while other threads add to it.
held: weakref.WeakValueDictionary[int, Held] = weakref.WeakValueDictionary()
# The running nodes.
nodes: set[_native.Node] = set()
# What each node and each test cluster occupies. A child cannot ask them.
occupied: dict[object, Resources] = {}
# The socket at which records arrive, and the thread that reads it.
_log: tuple[socket.socket, threading.Thread] | None = None


def forward_logs() -> None:
    """Pass the native records to `logger`, from the level that it has now."""
    global _log
    descriptor = _native.log_descriptor(logger.getEffectiveLevel())
    if _log is None:
        reader, writer = socket.socketpair(type=socket.SOCK_DGRAM)
        thread = threading.Thread(target=_read_logs, args=(reader,), name="kv-log", daemon=True)
        _log = reader, thread
        with writer:
            reader.setblocking(True)
            writer.setblocking(False)
            os.dup2(writer.fileno(), descriptor, inheritable=False)
        thread.start()


def _read_logs(reader: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while record := reader.recv(65536):
            level, _, message = record.decode(errors="replace").partition(" ")
            logger.log(int(level), "%s", message)


@atexit.register
def _exit() -> None:
    calls = []
    for reference in held.valuerefs():
        if (handle := reference()) is None:
            continue
        inside = handle._inside
        if inside is not None and inside is not threading.current_thread() and inside.is_alive():
            # That thread works on until the process ends, so its lease must expire instead.
            handle._native.leak()
        else:
            calls.append(handle._native.close())
    _finish(calls)
    _finish([node.close() for node in list(nodes)])
    if _log is not None:
        # The thread passes on the last records, and ends. The interpreter would abort if it had
        # to stop the thread in the middle of a write to stderr.
        reader, thread = _log
        reader.shutdown(socket.SHUT_RD)
        thread.join(EXIT_SECONDS)


def _finish(calls: list[_native.Call[None]]) -> None:
    end = time.monotonic() + EXIT_SECONDS
    for call in calls:
        with contextlib.suppress(Error, TimeoutError):
            call.wait(max(0, end - time.monotonic()))


def _enter_child() -> None:
    global _log
    if _log is not None:
        _log[0].close()
        _log = None
    held.clear()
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
            found = socket.socket(fileno=descriptor)
            try:
                if found.family in (socket.AF_INET, socket.AF_INET6):
                    ports[descriptor] = Port(found.type, *found.getsockname()[:2])
            finally:
                found.detach()
    socket.setdefaulttimeout(timeout)
    return ports


os.register_at_fork(after_in_child=_enter_child)
