"""Mirrors and streams, each in a blocking form and one for asyncio."""

import math
from collections import deque
from time import monotonic
from typing import Generic, Self, TypeVar

from . import _native as native
from ._calls import Async, Blocking, Closable, Duration, operation
from ._native import Call, Changes, Snapshot
from ._waiting import end_green_turn, end_turn, green_library, run, wait

T = TypeVar("T")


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


class Mirror(_Mirror, Blocking):
    """A local copy of the keys with one prefix, which follows their changes. It can be stale."""

    def wait_for_change(self, seen: Snapshot, timeout: Duration | None = None) -> Snapshot | None:
        """Wait for contents that are newer than `seen`. Return None after `timeout`."""
        # Under steady writes, a slow reader always finds a change.
        end_green_turn()
        return wait(self._native.wait_for_change(seen, timeout))


class AsyncMirror(_Mirror, Async):
    """A Mirror for asyncio."""

    async def wait_for_change(
        self, seen: Snapshot, timeout: Duration | None = None
    ) -> Snapshot | None:
        """Wait for contents that are newer than `seen`. Return None after `timeout`."""
        await end_turn()
        return await run(self._native.wait_for_change(seen, timeout))


class _Stream(Closable, Generic[T]):
    _native: native.Items[T]

    def __init__(self, items: native.Items[T]) -> None:
        self._native = items
        self._ready: deque[T] = deque()
        self._is_green = green_library() is not None
        # A reader with a backlog never has to wait, so it must let others run at this time.
        self._turn_ends = 0.0

    def _close(self) -> Call[None]:
        self._ready.clear()
        return super()._close()

    def _take(self) -> T:
        # A signal handler can raise after any call, which would lose the result of `popleft`.
        item = self._ready[0]
        del self._ready[0]
        return item


class Stream(_Stream[T], Blocking):
    """An iterator for one reader at a time. Any thread can end it with `close`."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        if self._is_green and self._turn_ends < monotonic():
            self._turn_ends = end_green_turn()
        ready = self._ready
        while not ready:
            if not wait(self._native.fill(ready, None)):
                raise StopIteration
        # This is `_take`, without the cost of a call for each key of a scan.
        item = ready[0]
        del ready[0]
        return item


class AsyncStream(_Stream[T], Async):
    """A Stream for asyncio. Cancelling its reader loses no item."""

    # When this stream has last waited, or has let others run.
    _resumed_at = math.inf

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        if self._turn_ends < monotonic():
            await self._end_turn()
        while not self._ready:
            if not await run(self._native.fill(self._ready, None)):
                raise StopAsyncIteration
            self._resumed_at = monotonic()
        return self._take()

    async def _end_turn(self) -> None:
        self._turn_ends = await end_turn(self._resumed_at)
        self._resumed_at = monotonic()


class Watch(Stream[Changes]):
    """The changes to some keys, in order, without a gap or a repetition through any failover."""

    def next(self, timeout: Duration | None = None) -> Changes | None:
        """Return the next revision's changes, or None after `timeout` or once it is closed."""
        if self._is_green and self._turn_ends < monotonic():
            self._turn_ends = end_green_turn()
        if not self._ready:
            wait(self._native.fill(self._ready, timeout))
        return self._take() if self._ready else None


class AsyncWatch(AsyncStream[Changes]):
    """A Watch for asyncio."""

    async def next(self, timeout: Duration | None = None) -> Changes | None:
        """Return the next revision's changes, or None after `timeout` or once it is closed."""
        if self._turn_ends < monotonic():
            await self._end_turn()
        if not self._ready:
            await run(self._native.fill(self._ready, timeout))
            self._resumed_at = monotonic()
        return self._take() if self._ready else None
