"""What the package does for the whole process: logging, and the work at a fork and at exit."""

import atexit
import contextlib
import logging
import os
import socket
import stat
import threading
import time
import weakref
from typing import Any, Protocol

from . import _native
from ._errors import Error

# How long an exit waits for the release of all locks, for the end of all nodes, and for the log.
EXIT_SECONDS = 2.0

logger = logging.getLogger("kvstore")


class Held(Protocol):
    _native: Any
    _inside: threading.Thread | None


# Unlike a WeakSet, this can be listed while other threads add to it.
held: weakref.WeakValueDictionary[int, Held] = weakref.WeakValueDictionary()
# The running nodes, each with the path of its directory.
nodes: dict[_native.Node, str] = {}
# The host and the port of each node's listener. A child cannot ask the node itself.
listeners: dict[_native.Node, tuple[str, int]] = {}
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
    if nodes:
        _release_descriptors_of_nodes()
    nodes.clear()
    listeners.clear()


def _release_descriptors_of_nodes() -> None:
    """Close a child's copies of the nodes' files and ports, which would block their restart."""
    files = set()
    for directory in nodes.values():
        with contextlib.suppress(OSError):
            for name in [".", *os.listdir(directory)]:
                with contextlib.suppress(OSError):
                    status = os.stat(os.path.join(directory, name))
                    files.add((status.st_dev, status.st_ino))
    # With a default timeout, wrapping a socket would make it non-blocking, also for the parent.
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    descriptors = [int(name) for name in os.listdir("/dev/fd")]
    with open(os.devnull, "rb") as null:
        for descriptor in descriptors:
            with contextlib.suppress(OSError):
                status = os.fstat(descriptor)
                is_socket = stat.S_ISSOCK(status.st_mode)
                if (status.st_dev, status.st_ino) in files or (is_socket and _serves(descriptor)):
                    # The number stays taken, in case an inherited object still refers to it.
                    os.dup2(null.fileno(), descriptor, inheritable=False)
    socket.setdefaulttimeout(timeout)


def _serves(descriptor: int) -> bool:
    """Return whether a socket is a node's listener, or a connection that it has accepted."""
    found = socket.socket(fileno=descriptor)
    try:
        if found.family == socket.AF_UNIX or found.type != socket.SOCK_STREAM:
            return False
        host, port = found.getsockname()[:2]
    finally:
        found.detach()
    return any(
        port == node_port and host in (node_host, "0.0.0.0", "::")
        for node_host, node_port in listeners.values()
    )


os.register_at_fork(after_in_child=_enter_child)
