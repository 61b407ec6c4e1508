"""Passes the records of clients and nodes to the logger "kvstore"."""

import contextlib
import logging
import os
import sys
import threading
from collections.abc import Callable
from typing import Any

from . import _native
from ._errors import Error
from ._waiting import green_library, wait

logger = logging.getLogger("kvstore")


class _Reader(threading.Thread):
    def _delete(self) -> None:
        # A patch by gevent or eventlet changes the id under which a running thread looks itself up.
        with contextlib.suppress(KeyError):
            super()._delete()  # type: ignore[misc]


# The thread of each process that has needed one. A child of a fork starts its own.
_readers: dict[int, threading.Thread] = {}


def forward() -> None:
    """Pass on the records from the level that `logger` has now."""
    _native.enable_log(logger.getEffectiveLevel())
    thread = _Reader(target=_read, args=[_native.Call.wait], name="kv-log", daemon=True)
    if _readers.setdefault(os.getpid(), thread) is not thread:
        return
    if library := green_library():
        sys.modules[library].spawn(_read, wait)
    else:
        # Python 3.12 starts no thread once the main thread has ended. `end` then reads the records.
        with contextlib.suppress(RuntimeError):
            thread.start()


def thread_ids() -> set[int | None]:
    """Return the ids of the threads that run only this module."""
    return {thread.ident for thread in _readers.values()}


def resume() -> None:
    """Start passing on the records, if this process has only inherited its clients."""
    if os.getpid() not in _readers:
        forward()


def _read(wait: Callable[[_native.Call[Any]], Any]) -> None:
    # If this runs in a greenlet, a child of a fork inherits it, and its call then fails.
    with contextlib.suppress(Error):
        while records := wait(_native.read_log()):
            for level, message in records:
                logger.log(level, "%s", message)


def end(timeout: float) -> None:
    """Pass on the last records. The interpreter would abort if it had to stop a write to stderr."""
    if (thread := _readers.get(os.getpid())) is not None:
        _native.end_log()
        if thread.ident is None:
            _read(_native.Call.wait)
        else:
            thread.join(timeout)


os.register_at_fork(after_in_child=_readers.clear)
