"""Passes the records of clients and nodes to the logger "kvstore"."""

import contextlib
import logging
import os
import threading

from . import _native
from ._errors import Error
from ._waiting import wait

logger = logging.getLogger("kvstore")

# The thread of each process that has needed one. A child of a fork starts its own.
_readers: dict[int, threading.Thread] = {}


def forward() -> None:
    """Pass on the records from the level that `logger` has now."""
    _native.enable_log(logger.getEffectiveLevel())
    thread = threading.Thread(target=_read, name="kv-log", daemon=True)
    if _readers.setdefault(os.getpid(), thread) is thread:
        thread.start()


def resume() -> None:
    """Start passing on the records, if this process has only inherited its clients."""
    if os.getpid() not in _readers:
        forward()


def _read() -> None:
    # If this thread is a greenlet, a child of a fork inherits it, and its call then fails.
    with contextlib.suppress(Error):
        while records := wait(_native.read_log()):
            for level, message in records:
                logger.log(level, "%s", message)


def end(timeout: float) -> None:
    """Pass on the last records. The interpreter would abort if it had to stop a write to stderr."""
    if (thread := _readers.get(os.getpid())) is not None:
        _native.end_log()
        thread.join(timeout)


os.register_at_fork(after_in_child=_readers.clear)
