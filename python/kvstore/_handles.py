"""Locks, leases, mirrors and streams, each in a blocking form and one for asyncio."""

import threading
from collections import deque
from typing import Generic, Self, TypeVar

from . import _native as native
from . import _process
from ._calls import Async, Blocking, Closable, Duration, operation, run
from ._errors import create
from ._native import Call, Changes, Compare, Snapshot

T = TypeVar("T")
H = TypeVar("H", native.Lock, native.Lease)


class _Held(Closable, Generic[H]):
    _native: H

    def __init__(self, handle: H) -> None:
        self._native = handle
        self._inside: threading.Thread | None = None
        _process.held[id(self)] = self

    def _enter(self) -> None:
        self._inside = threading.current_thread()

    @operation
    def wait_lost(self, timeout: Duration | None = None) -> Call[bool]:
        """Wait until it can no longer be relied on, and return whether that is so.

        A lock then stays lost. A lease is still renewed, and can recover after an outage.
        """
        return self._native.wait_lost(timeout)


class _Lock(_Held[native.Lock]):
    def _enter(self) -> None:
        super()._enter()
        if self.is_lost:
            raise create("lock_lost", "the lock is already lost or released: acquire it again")

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every earlier holder."""
        return self._native.token

    @property
    def key(self) -> bytes:
        """The key that represents this holder."""
        return self._native.key

    @property
    def lease(self) -> int:
        """The id of the holder's lease."""
        return self._native.lease

    @property
    def condition(self) -> Compare:
        """A condition for a transaction, which is true until the cluster releases this lock.

        That can be after `is_lost` becomes true, but never after another caller has the lock.
        """
        return self._native.condition

    @property
    def is_lost(self) -> bool:
        """Whether the lock is lost or released. Once true, it stays true."""
        return self._native.is_lost()


class Lock(_Lock, Blocking):
    """A lock that is held, or an election that is won.

    Closing it releases it, and raises LockLost if it was lost meanwhile. Dropping it releases it
    without waiting. A process can pause for longer than the TTL at any time, so pass `token` to the
    protected resource, or guard writes to this store with `condition`.
    """


class AsyncLock(_Lock, Async):
    """A Lock for asyncio."""


class _Lease(_Held[native.Lease]):
    @property
    def id(self) -> int:
        """The id with which `put` attaches a key to this lease."""
        return self._native.id


class Lease(_Lease, Blocking):
    """A lease that renews itself. Closing or dropping it revokes it, which deletes its keys."""


class AsyncLease(_Lease, Async):
    """A Lease for asyncio."""


class _Mirror(Closable):
    _native: native.Mirror

    def __init__(self, mirror: native.Mirror) -> None:
        self._native = mirror

    def snapshot(self) -> Snapshot:
        """Return the latest contents without waiting, or raise the error that ended the mirror."""
        return self._native.snapshot()

    @property
    def is_connected(self) -> bool:
        """Whether a node is serving the mirror."""
        return self._native.is_connected()

    @operation
    def wait_for_revision(self, revision: int) -> Call[Snapshot]:
        """Wait until the copy has every change up to `revision`, such as that of a `put`."""
        return self._native.wait_for_revision(revision)

    @operation
    def wait_for_change(
        self, seen: Snapshot, timeout: Duration | None = None
    ) -> Call[Snapshot | None]:
        """Wait for contents that are newer than `seen`. Return None after `timeout`."""
        return self._native.wait_for_change(seen, timeout)


class Mirror(_Mirror, Blocking):
    """A local copy of the keys with one prefix, which follows their changes. It can be stale."""


class AsyncMirror(_Mirror, Async):
    """A Mirror for asyncio."""


class _Stream(Closable, Generic[T]):
    _native: native.Items[T]

    def __init__(self, items: native.Items[T]) -> None:
        self._native = items
        self._ready: deque[T] = deque()

    def _close(self) -> Call[None]:
        self._ready.clear()
        return super()._close()


class Stream(_Stream[T], Blocking):
    """An iterator for one reader at a time. Any thread can end it with `close`."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        while not self._ready:
            if (items := self._native.next(None).wait()) is None:
                raise StopIteration
            self._ready.extend(items)
        return self._ready.popleft()


class AsyncStream(_Stream[T], Async):
    """A Stream for asyncio. Cancelling its reader loses no item."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        while not self._ready:
            if (items := await run(self._native.next(None))) is None:
                raise StopAsyncIteration
            self._ready.extend(items)
        return self._ready.popleft()


class Watch(Stream[Changes]):
    """The changes to some keys, in order, without a gap or a repetition through any failover."""

    def next(self, timeout: Duration | None = None) -> Changes | None:
        """Return the next revision's changes, or None after `timeout` or once it is closed."""
        items = self._native.next(timeout).wait()
        return items[0] if items else None


class AsyncWatch(AsyncStream[Changes]):
    """A Watch for asyncio."""

    async def next(self, timeout: Duration | None = None) -> Changes | None:
        """Return the next revision's changes, or None after `timeout` or once it is closed."""
        items = await run(self._native.next(timeout))
        return items[0] if items else None
