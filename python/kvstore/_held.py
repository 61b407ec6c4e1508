"""Locks and leases, which stay held until they are released or the process exits."""

import asyncio
import contextlib
import functools
import os
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, Generic, Self, TypeAlias, TypeVar

from . import _log
from . import _native as native
from ._calls import Async, Blocking, Closable, Duration, operation
from ._errors import create
from ._native import Call, Compare

H = TypeVar("H", native.Lock, native.Lease)
User: TypeAlias = threading.Thread | asyncio.Task[Any]

PACKAGE = os.path.dirname(__file__) + os.sep


def _current_user() -> User:
    with contextlib.suppress(RuntimeError):
        if (task := asyncio.current_task()) is not None:
            return task
    return threading.current_thread()


def _is_alive(user: User | None) -> bool:
    if isinstance(user, threading.Thread):
        return user.is_alive()
    return user is not None and not user.done()


class Holding:
    """A lock or a lease that is held, whether or not the program still refers to it."""

    def __init__(self, wrapper: "_Held[Any]", origin: str) -> None:
        self.native: native.Lock | native.Lease = wrapper._native
        self.origin = origin
        self.block = threading.Lock()
        self.users = [weakref.ref(_current_user())]
        # Only the registry keeps this reference alive, so no callback runs after a release.
        self.wrapper = weakref.ref(wrapper, functools.partial(_on_forgotten, id(self.native)))

    def note_user(self) -> None:
        if (user := weakref.ref(_current_user())) not in self.users:
            self.users = [user, *(other for other in self.users if _is_alive(other()))]

    def is_in_use(self) -> bool:
        """Return whether a block is running, or another thread or task may rely on this."""
        users = {user() for user in self.users} - {_current_user()}
        return self.block.locked() or any(map(_is_alive, users))


# The holdings of this process, by the id of their native object.
holdings: dict[int, Holding] = {}


def _on_forgotten(key: int, _: object, is_ending: Callable[[], bool] = sys.is_finalizing) -> None:
    if is_ending() or (holding := holdings.get(key)) is None:
        return
    handle = holding.native
    if handle.has_ended():
        del holdings[key]
        return
    if isinstance(handle, native.Lock):
        name = f"the lock {handle.key.rpartition(b'/')[0].decode(errors='backslashreplace')!r}"
    else:
        name = f"the lease {handle.id:016x}"
    _log.logger.warning(
        "nothing refers to %s from %s, so it stays held until its client is closed or the process "
        "exits. Use `with`, or close it",
        name,
        holding.origin,
    )


def release_unused(family: int | None) -> Call[None]:
    """Release what a client and its copies hold, unless it is in use."""
    keys = [
        key
        for key, holding in holdings.copy().items()
        if holding.native.family == family and not holding.is_in_use()
    ]
    return Call.all([it.native.close() for key in keys if (it := holdings.pop(key, None))])


os.register_at_fork(after_in_child=holdings.clear)


class _Held(Closable, Generic[H]):
    _native: H

    def __init__(self, handle: H, origin: str) -> None:
        self._native = handle
        holdings[id(handle)] = Holding(self, origin)

    @classmethod
    def _opener(cls) -> Callable[[Any], Self]:
        _log.resume()
        frame = sys._getframe(1)
        while frame.f_back is not None and frame.f_code.co_filename.startswith(PACKAGE):
            frame = frame.f_back
        origin = f"{frame.f_code.co_filename}:{frame.f_lineno}"

        def wrap(handle: H) -> Self:
            try:
                return cls(handle, origin)
            except BaseException:
                # A signal handler has raised, so the caller never receives the object.
                holdings.pop(id(handle), None)
                handle.close().cancel()
                raise

        return wrap

    def _use(self) -> H:
        if (holding := holdings.get(id(self._native))) is not None:
            holding.note_user()
        return self._native

    def _enter(self) -> None:
        holding = holdings.get(id(self._native))
        if holding is not None and not holding.block.acquire(blocking=False):
            raise create("invalid", "another block is using this object: acquire one of your own")

    def _close(self) -> Call[None]:
        call = self._native.close()
        holdings.pop(id(self._native), None)
        return call

    @operation
    def wait_lost(self, timeout: Duration | None = None) -> Call[bool]:
        """Wait until it can no longer be relied on, and return whether that is so.

        A lock then stays lost. A lease is still renewed, and can recover after an outage.
        """
        return self._use().wait_lost(timeout)


class _Lock(_Held[native.Lock]):
    def _enter(self) -> None:
        super()._enter()
        if self._native.has_ended():
            self._close().cancel()
            raise create("lock_lost", "the lock is already lost or released: acquire it again")

    @operation
    def release(self) -> Call[None]:
        """Release the lock, and raise LockLost if it was lost. A second call does nothing."""
        return self._close()

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every earlier holder."""
        return self._use().token

    @property
    def key(self) -> bytes:
        """The key that represents this holder."""
        return self._use().key

    @property
    def lease(self) -> int:
        """The id of the holder's lease."""
        return self._use().lease

    @property
    def condition(self) -> Compare:
        """A condition for a transaction, which is true until the cluster releases this lock.

        That can be after `is_lost` becomes true, but never after another caller has the lock.
        """
        return self._use().condition

    @property
    def is_lost(self) -> bool:
        """Whether the lock is lost or released. Once true, it stays true."""
        return self._use().has_ended()


class Lock(_Lock, Blocking):
    """A lock that is held, or an election that is won.

    It is held until `release`, the end of its block or the exit of the process, even if nothing
    refers to it. A process can pause for longer than the TTL at any time, so pass `token` to the
    protected resource, or guard writes to this store with `condition`.
    """


class AsyncLock(_Lock, Async):
    """A Lock for asyncio."""


class _Lease(_Held[native.Lease]):
    @property
    def id(self) -> int:
        """The id with which `put` attaches a key to this lease."""
        return self._use().id


class Lease(_Lease, Blocking):
    """A lease that renews itself. Closing it or exiting the process deletes its keys."""


class AsyncLease(_Lease, Async):
    """A Lease for asyncio."""
