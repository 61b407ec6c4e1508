"""Locks, leases and registrations, which stay held until they are released or the process exits."""

import asyncio
import functools
import os
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, Generic, Self, TypeVar

from . import _log
from . import _native as native
from ._calls import Async, Blocking, Closable, Duration, operation
from ._errors import Error, create
from ._native import Call, Compare
from ._waiting import green_library, pending_tasks

H = TypeVar("H", native.Lock, native.Lease, native.Registration)
L = TypeVar("L", native.Lock, native.Lease)

PACKAGE = os.path.dirname(__file__) + os.sep


def _caller() -> weakref.ref[Any]:
    """Return the running task, greenlet or thread."""
    if (loop := asyncio._get_running_loop()) and (task := asyncio.current_task(loop)):
        return weakref.ref(task)
    if green_library():
        return weakref.ref(sys.modules["greenlet"].getcurrent())
    return weakref.ref(threading.current_thread())


def _is_alone() -> bool:
    """Return whether the caller is the program's only thread or task. Greenlets have no list."""
    threads = sys._current_frames().keys() - _log.thread_ids()
    return not green_library() and len(threads) == 1 and pending_tasks() <= {_caller()()}


class Holding:
    """A lock, lease or registration that is held, whether or not the program still refers to it."""

    # The callers that have lost its last reference, and closed its client.
    dropper: object = None
    closer: object = None

    def __init__(self, wrapper: "_Held[Any]", origin: tuple[str, int]) -> None:
        self.native: native.Lock | native.Lease | native.Registration = wrapper._native
        self.origin = origin
        self.taker = _caller()
        self._block: dict[None, object] = {}
        # Only the registry keeps this reference alive, so no callback runs after a release.
        self.wrapper = weakref.ref(wrapper, functools.partial(_on_forgotten, id(self.native)))

    def __str__(self) -> str:
        origin = "{}:{}".format(*self.origin)
        if isinstance(self.native, native.Registration):
            return f"the registration from {origin}"
        if isinstance(self.native, native.Lease):
            return f"the lease {self.native.id:016x} from {origin}"
        name = self.native.key.rpartition(b"/")[0].decode(errors="backslashreplace")
        return f"the lock {name!r} from {origin}"

    def claim(self, block: object) -> bool:
        """Return whether `block` is the first to ask. No thread or signal can split this step."""
        return self._block.setdefault(None, block) is block

    def is_abandoned(self) -> bool:
        """Return whether one caller has taken it, dropped it and closed its client."""
        return self.taker == self.dropper == self.closer

    def end(self, reason: str) -> Call[None]:
        """Release it on behalf of its owner, whose own release of a lock then raises."""
        if isinstance(wrapper := self.wrapper(), _Lock):
            wrapper._ending = f"lock lost: {reason}"
        call = self.native.close()
        holdings.pop(id(self.native), None)
        return call


# The holdings of this process, by the id of their native object.
holdings: dict[int, Holding] = {}


def _on_forgotten(key: int, _: object, is_ending: Callable[[], bool] = sys.is_finalizing) -> None:
    if is_ending() or (holding := holdings.get(key)) is None:
        return
    holding.dropper = _caller()
    if holding.native.has_ended():
        holdings.pop(key, None)
    elif holding.is_abandoned() and holding.claim(object()):
        holding.end("its client was closed").cancel()
    elif not isinstance(holding.native, native.Registration):
        _log.logger.warning(
            "nothing refers to %s, so it may stay held until the process exits. Use `with`, or "
            "close it",
            holding,
        )


def _on_statement_ended(
    key: int, block: object, is_ending: Callable[[], bool] = sys.is_finalizing
) -> None:
    if not is_ending() and (holding := holdings.get(key)) is not None and holding.claim(block):
        holding.end("its block has ended").cancel()
        _log.logger.warning("released %s, because the end of its block was interrupted", holding)


def release_unused(family: int | None) -> Call[None]:
    """Release what a client and its copies hold, unless a block or another caller may use it."""
    calls = []
    for holding in holdings.copy().values():
        if holding.native.family == family:
            holding.closer = _caller()
            # Any thread or task can have received it, and can rely on it without touching it.
            if (holding.is_abandoned() or _is_alone()) and holding.claim(object()):
                calls.append(holding.end("closing its client has released it"))
    return Call.all(calls)


os.register_at_fork(after_in_child=holdings.clear)


class _Held(Closable, Generic[H]):
    _native: H
    # The code of the error for using it after its end.
    _ENDED: str
    # The message with which `close` fails from now on.
    _ending: str | None = None

    def __init__(self, handle: H, origin: tuple[str, int]) -> None:
        self._native = handle
        holdings[id(handle)] = Holding(self, origin)

    @classmethod
    def _opener(cls) -> Callable[[Any], Self]:
        _log.resume()
        frame = sys._getframe(1)
        while frame.f_back is not None and frame.f_code.co_filename.startswith(PACKAGE):
            frame = frame.f_back
        origin = frame.f_code.co_filename, frame.f_lineno

        def wrap(handle: H) -> Self:
            try:
                return cls(handle, origin)
            except BaseException:
                # A signal handler has raised, so the caller never receives the object.
                holdings.pop(id(handle), None)
                handle.close().cancel()
                raise

        return wrap

    def _enter(self, statement: weakref.ref[Any] | None) -> None:
        key, block = id(self._native), object()
        if statement is not None and statement() is not None:
            block = weakref.ref(statement(), functools.partial(_on_statement_ended, key))
        has_ended = self._native.has_ended()
        holding = holdings.get(key)
        if holding is not None and not holding.claim(block):
            raise create("invalid", "another block is using this object: acquire one of your own")
        if has_ended or holding is None:
            self._close().cancel()
            kind = type(self._native).__name__.lower()
            raise create(self._ENDED, f"the {kind} is already lost or released: acquire it again")

    def _abort_entry(self) -> None:
        if (holding := holdings.get(id(self._native))) is not None and holding.claim(object()):
            holding.end("the start of its block was interrupted").cancel()

    def _close(self) -> Call[None]:
        call = self._native.close()
        holdings.pop(id(self._native), None)
        if self._ending is not None:
            raise create(self._ENDED, self._ending)
        return call

    def _note_failed_close(self, failure: Error) -> None:
        # The attempt has consumed the native object, so a repeat would report a false success.
        if failure.code != self._ENDED:
            effect = "It is no longer renewed and expires after its TTL, which no retry can shorten"
            self._ending = f"an earlier release has failed. {effect}"
            failure.add_note(effect)


class _Losable(_Held[L]):
    _native: L

    @operation
    def wait_lost(self, timeout: Duration | None = None) -> Call[bool]:
        """Wait until it can no longer be relied on, and return whether that is so.

        A lock then stays lost. A lease is still renewed, and can recover after an outage.
        """
        return self._native.wait_lost(timeout)


class _Lock(_Losable[native.Lock]):
    _ENDED = "lock_lost"

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every caller that was ahead in line."""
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
        return self._native.has_ended()


class Lock(_Lock, Blocking):
    """A lock that is held, or an election that is won.

    It is held until `release`, the end of its block or the exit of the process, even if nothing
    refers to it. A process can pause for longer than the TTL at any time, so pass `token` to the
    protected resource, or guard writes to this store with `condition`.
    """

    def release(self) -> None:
        """Release the lock, and raise LockLost if it was lost. A repeat releases nothing."""
        self.close()


class AsyncLock(_Lock, Async):
    """A Lock for asyncio."""

    async def release(self) -> None:
        """Do the same as `Lock.release`."""
        await self.close()


class _Lease(_Losable[native.Lease]):
    _ENDED = "lease_not_found"

    @property
    def id(self) -> int:
        """The id with which `put` attaches a key to this lease."""
        return self._native.id


class Lease(_Lease, Blocking):
    """A lease that renews itself. Closing it or exiting the process deletes its keys."""


class AsyncLease(_Lease, Async):
    """A Lease for asyncio."""


class _Registration(_Held[native.Registration]):
    _ENDED = "closed"

    @property
    def is_registered(self) -> bool:
        """Whether the key is this one's. It is not once it may have expired, or a newer has it."""
        return self._native.is_registered()

    @property
    def error(self) -> Error | None:
        """Why the latest attempt has failed. Only `cluster_replaced` ends the attempts."""
        return self._native.error()

    def set_healthy(self, is_healthy: bool) -> None:
        """Remove the key while the service is not healthy, and put it back afterwards."""
        self._native.set_healthy(is_healthy)

    @operation
    def wait_registered(self, timeout: Duration | None = None) -> Call[bool]:
        """Wait until this registration has put its key, and return whether it has."""
        return self._native.wait_registered(timeout)


class Registration(_Registration, Blocking):
    """A key that looks after itself, even if nothing refers to this object.

    Closing it or exiting the process removes the key, unless a newer process has registered it.
    """


class AsyncRegistration(_Registration, Async):
    """A Registration for asyncio."""
