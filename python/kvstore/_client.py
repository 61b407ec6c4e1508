"""The clients. Each call is written once, for both of them."""

import os
from collections.abc import Callable, Iterable
from typing import Self

from . import _log
from . import _native as native
from ._calls import Async, Blocking, Closable, Data, Duration, Path, opens, operation
from ._errors import LockTimeout, create
from ._handles import AsyncMirror, AsyncStream, AsyncWatch, Mirror, Stream, Watch
from ._held import (
    AsyncLease,
    AsyncLock,
    AsyncRegistration,
    Lease,
    Lock,
    Registration,
    release_unused,
)
from ._native import Call, Changes, Items, KeyValue, Question, Txn, TxnResult
from ._waiting import run, wait

DEFAULT_TTL = 10


def _file(path: Path | None, variable: str) -> Path | None:
    if path is None and os.environ.get(variable) == "":
        # Ignoring it would silently turn TLS off.
        raise create("invalid", f"{variable} is empty: name a file, or unset it")
    return os.environ.get(variable) if path is None else path


def login(user: str | None, password: Data | None) -> tuple[str, Data] | None:
    if password is None and user is not None and ":" in user:
        user, _, password = user.partition(":")
    if user is None and password is None:
        return None
    if user is None or password is None:
        raise create("invalid", "a user needs a name and a password: give both, or NAME:PASSWORD")
    return user, password


def _answer(
    question: Question, change: Callable[[bytes | None], Data | None]
) -> Call[Question | bytes | None]:
    """Call the function of an `update`, which must not run inside a native call."""
    try:
        return question.answer(change(question.old))
    finally:
        question.cancel()


class _Client(Closable):
    _native: native.Client

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        timeout: Duration | None = None,
        user: str | None = None,
        password: Data | None = None,
        cacert: Path | None = None,
        cert: Path | None = None,
        key: Path | None = None,
    ) -> None:
        """Create a client. It connects with its first call.

        `endpoints` has the HOST:PORT or the URL of at least one node, separated by commas.
        `timeout` limits each call with its retries, and is 20 seconds by default. `cacert` enables
        TLS, and `cert` with its `key` identifies the client. Missing arguments come from
        KVSTORE_ENDPOINTS, KVSTORE_USER (NAME:PASSWORD), KVSTORE_CACERT, KVSTORE_CERT and
        KVSTORE_KEY.
        """
        if endpoints is None and (endpoints := os.environ.get("KVSTORE_ENDPOINTS")) is None:
            raise create("invalid", "no node given: pass endpoints, or set KVSTORE_ENDPOINTS")
        if user is None:
            user = os.environ.get("KVSTORE_USER") or None
        _log.forward()
        self._native = native.Client(
            endpoints if isinstance(endpoints, str) else ",".join(endpoints),
            login(user, password),
            _file(cacert, "KVSTORE_CACERT"),
            _file(cert, "KVSTORE_CERT"),
            _file(key, "KVSTORE_KEY"),
            timeout,
        )

    @classmethod
    def _of(cls, client: native.Client) -> Self:
        self = cls.__new__(cls)
        self._native = client
        return self

    def _close(self) -> Call[None]:
        return release_unused(self._native.close())

    def with_options(
        self,
        *,
        timeout: Duration | None = None,
        stale: bool | None = None,
        write_id: tuple[str, int] | None = None,
    ) -> Self:
        """Return a copy with other options, which shares the connections and needs no closing.

        With `stale`, reads and new mirrors need no leader, and may be out of date. With the
        `write_id` of an OutcomeUnknown, the copy repeats that write, which is applied only once.
        """
        return self._of(self._native.with_options(timeout, stale, write_id))

    @operation
    def get(self, key: Data) -> Call[bytes | None]:
        """Return the value of `key`, or None if it does not exist."""
        return self._native.get(key)

    @operation
    def get_text(self, key: Data) -> Call[str | None]:
        """Return the value of `key` decoded from UTF-8, or None if it does not exist."""
        return self._native.get_text(key)

    @operation
    def get_pair(self, key: Data) -> Call[KeyValue | None]:
        """Return `key` with its value and revisions, or None if it does not exist."""
        return self._native.get_pair(key)

    @operation
    def put(
        self, key: Data, value: Data, *, ttl: Duration | None = None, lease: int | None = None
    ) -> Call[int]:
        """Set `key`, and return the new revision.

        The key is deleted after `ttl`, which is at least 0.5 s, or when the lease with that id
        ends. Without either, it is permanent.
        """
        return self._native.put(key, value, lease, ttl)

    @operation
    def ttl(self, key: Data) -> Call[float | None]:
        """Return the seconds until `key` expires, `math.inf` if never, or None if it is missing."""
        return self._native.ttl(key)

    @operation
    def set_ttl(self, key: Data, ttl: Duration | None) -> Call[bool]:
        """Make `key` expire after `ttl`, or never if that is None. Return whether it exists.

        This fails with the code `key_has_lease` if the key was put with a lease.
        """
        return self._native.set_ttl(key, ttl)

    @operation
    def delete(self, key: Data) -> Call[bool]:
        """Delete `key`, and return whether it existed."""
        return self._native.delete(key)

    @operation
    def delete_prefix(self, prefix: Data) -> Call[int]:
        """Delete all keys with a `prefix`, which must not be empty, and return their number."""
        return self._native.delete_prefix(prefix)

    @operation
    def delete_all(self) -> Call[int]:
        """Delete every key in the store, and return their number."""
        return self._native.delete_all()

    @operation
    def cas(
        self, key: Data, expected: Data | None, new: Data, *, ttl: Duration | None = None
    ) -> Call[bool]:
        """Set `key` if its value is `expected`, and return whether it was. None means missing.

        The key is then deleted after `ttl`. Without one, it keeps its TTL or its lease.
        """
        return self._native.cas(key, expected, new, ttl)

    @operation
    def add(self, key: Data, amount: int = 1, *, ttl: Duration | None = None) -> Call[int]:
        """Add to the decimal number in `key`, and return the sum.

        A missing key counts as 0. A key that is missing or permanent is deleted after `ttl`.
        """
        return self._native.add(key, amount, ttl)

    @operation
    def txn(self, txn: Txn) -> Call[TxnResult]:
        """Run a transaction."""
        return self._native.txn(txn)

    @opens(Watch, AsyncWatch)
    def watch(
        self, key: Data, *, prefix: bool = False, start: int = 0, previous: bool = False
    ) -> Call[Items[Changes]]:
        """Follow the changes to `key`, or to all keys with that prefix.

        The watch begins now, or at the revision `start`. With `previous`, each event also has the
        key as it was before.
        """
        return self._native.watch(key, prefix, start, previous)

    @opens(Mirror, AsyncMirror)
    def mirror(self, prefix: Data) -> Call[native.Mirror]:
        """Read all keys that start with `prefix`, and keep that copy current.

        After `with_options(stale=True)`, it also opens during an outage, from a node's local data.
        """
        return self._native.mirror(prefix)

    @opens(Lease, AsyncLease)
    def lease(self, ttl: Duration = DEFAULT_TTL) -> Call[native.Lease]:
        """Create a lease, which expires about `ttl` after this process has died."""
        return self._native.lease(ttl)

    @opens(Registration, AsyncRegistration)
    def register(
        self, key: Data, value: Data, *, ttl: Duration = DEFAULT_TTL
    ) -> Call[native.Registration]:
        """Keep `key` set to `value` until the result is closed, or this process ends.

        The key is put back whenever it is missing, and is deleted about `ttl` after a crash. It
        replaces only an older registration. The call waits at most a second, and neither an outage
        nor a rejection makes it raise: they are logged, and shown as the result's `error`.
        """
        return self._native.register(key, value, ttl)

    @opens(Lock, AsyncLock)
    def lock(
        self,
        name: Data,
        *,
        ttl: Duration = DEFAULT_TTL,
        wait: Duration | None = None,
        slots: int | None = None,
        shared: bool = False,
    ) -> Call[native.Lock]:
        """Wait in line for a lock, and raise LockTimeout if another still has it after `wait`.

        A free lock is taken even if `wait` is 0. An outage raises Unavailable. If this process
        dies, the lock is released after about `ttl`.

        Up to `slots` callers hold it together, or any number that are `shared`. They must all give
        the same, but a caller that gives neither can still get the lock for itself.
        """
        return self._native.lock(name, slots, shared, ttl, wait)

    @opens(Lock, AsyncLock)
    def campaign(
        self, name: Data, value: Data, *, ttl: Duration = DEFAULT_TTL, wait: Duration | None = None
    ) -> Call[native.Lock]:
        """Wait to be elected. This is `lock`, but it also publishes `value`, such as an address."""
        return self._native.campaign(name, value, ttl, wait)

    @operation
    def leader(self, name: Data) -> Call[KeyValue | None]:
        """Return the leader of an election with the value that it has published, or None."""
        return self._native.leader(name)

    @opens(Stream[KeyValue | None], AsyncStream[KeyValue | None])
    def observe(self, name: Data) -> Call[Items[KeyValue | None]]:
        """Yield the current leader of an election and each later one, or None for no leader."""
        return self._native.observe(name)


class Client(_Client, Blocking):
    """A blocking client, which any number of threads can share.

    It finds the leader and retries by itself, so a failover is only a slower call. Each write is
    applied at most once. The child of a fork can go on using it.

    Closing it ends its waits for locks, and releases its locks, leases and registrations, unless
    a block or another thread or task may be using them. Watches and mirrors outlive it.
    """

    def scan(
        self,
        start: Data = "",
        *,
        end: Data | None = None,
        revision: int = 0,
        limit: int = 0,
        keys_only: bool = False,
        descending: bool = False,
    ) -> Stream[KeyValue]:
        """Yield the keys that begin with `start`, or those from `start` until before `end`.

        It reads them page by page, all at one revision. A `revision` of 0 is the latest, and a
        `limit` of 0 is none.
        """
        return Stream(self._native.scan(start, end, revision, limit, keys_only, descending))

    def update(self, key: Data, change: Callable[[bytes | None], Data | None]) -> bytes | None:
        """Replace the value of `key` by the result of `change`, and lose no concurrent write.

        `change` gets None for a missing key. If it returns None or raises, nothing is stored. It
        may run several times, and only its last result is stored and returned.
        """
        call = self._native.update(key)
        while isinstance(step := wait(call), Question):
            call = _answer(step, change)
        return step

    def try_lock(
        self,
        name: Data,
        *,
        ttl: Duration = DEFAULT_TTL,
        slots: int | None = None,
        shared: bool = False,
    ) -> Lock | None:
        """Take a lock if it is free, and return None if it is held."""
        try:
            return self.lock(name, ttl=ttl, wait=0, slots=slots, shared=shared)
        except LockTimeout:
            return None


class AsyncClient(_Client, Async):
    """A Client for asyncio, which any number of tasks and event loops can share.

    A cancelled write is applied once or not at all. A cancelled wait for a lock leaves the line.
    """

    def scan(
        self,
        start: Data = "",
        *,
        end: Data | None = None,
        revision: int = 0,
        limit: int = 0,
        keys_only: bool = False,
        descending: bool = False,
    ) -> AsyncStream[KeyValue]:
        """Do the same as `Client.scan`, for `async for`."""
        return AsyncStream(self._native.scan(start, end, revision, limit, keys_only, descending))

    async def update(
        self, key: Data, change: Callable[[bytes | None], Data | None]
    ) -> bytes | None:
        """Do the same as `Client.update`. `change` is a plain function."""
        call = self._native.update(key)
        while isinstance(step := await run(call), Question):
            call = _answer(step, change)
        return step

    async def try_lock(
        self,
        name: Data,
        *,
        ttl: Duration = DEFAULT_TTL,
        slots: int | None = None,
        shared: bool = False,
    ) -> AsyncLock | None:
        """Take a lock if it is free, and return None if it is held."""
        try:
            return await self.lock(name, ttl=ttl, wait=0, slots=slots, shared=shared)
        except LockTimeout:
            return None
