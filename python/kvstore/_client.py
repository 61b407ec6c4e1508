"""The clients. Each call is written once, for both of them."""

import os
from collections.abc import Callable, Iterable
from typing import Self

from . import _native as native
from . import _process
from ._calls import Async, Blocking, Closable, Data, Duration, Path, opens, operation, run
from ._errors import create
from ._handles import (
    AsyncLease,
    AsyncLock,
    AsyncMirror,
    AsyncStream,
    AsyncWatch,
    Lease,
    Lock,
    Mirror,
    Stream,
    Watch,
)
from ._native import Call, Changes, Items, KeyValue, Question, Txn, TxnResult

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


class _Change:
    """Calls the function of an `update`, which must not run inside a native call."""

    def __init__(self, change: Callable[[bytes | None], Data | None]) -> None:
        self._change = change
        self._failure: Exception | None = None

    def answer(self, question: Question) -> Call[Question | bytes | None]:
        self._failure = None
        try:
            return question.answer(self._change(question.old))
        except Exception as failure:  # noqa: BLE001
            # The client asks again if the value was out of date, so this may not be the result.
            self._failure = failure
            return question.answer(None)
        finally:
            question.cancel()

    def result(self, stored: bytes | None) -> bytes | None:
        try:
            if self._failure is not None:
                raise self._failure
            return stored
        finally:
            # Its traceback refers to this object, and that cycle would keep the caller's locks.
            self._failure = None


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
        _process.forward_logs()
        self._native = native.Client(
            endpoints if isinstance(endpoints, str) else ",".join(endpoints),
            login(user, password),
            _file(cacert, "KVSTORE_CACERT"),
            _file(cert, "KVSTORE_CERT"),
            _file(key, "KVSTORE_KEY"),
        ).with_options(timeout, None, None)

    @classmethod
    def _of(cls, client: native.Client) -> Self:
        self = cls.__new__(cls)
        self._native = client
        return self

    def with_options(
        self,
        *,
        timeout: Duration | None = None,
        stale: bool | None = None,
        write_id: tuple[str, int] | None = None,
    ) -> Self:
        """Return a client with other options, which shares this one's connections.

        With `stale`, reads need no leader, and may be out of date. With a `write_id`, the client is
        for one write, which is applied once however often it is repeated. That id comes from
        OutcomeUnknown, or is a name and a sequence number of your choice.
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
    def put(self, key: Data, value: Data, *, lease: int | None = None) -> Call[int]:
        """Set `key`, and return the new revision. With a lease's id, the key ends with it."""
        return self._native.put(key, value, lease)

    @operation
    def delete(self, key: Data) -> Call[bool]:
        """Delete `key`, and return whether it existed."""
        return self._native.delete(key)

    @operation
    def delete_prefix(self, prefix: Data) -> Call[int]:
        """Delete all keys that start with `prefix`, and return their number."""
        return self._native.delete_prefix(prefix)

    @operation
    def cas(self, key: Data, expected: Data | None, new: Data) -> Call[bool]:
        """Set `key` if its value is `expected`, and return whether it was. None means missing."""
        return self._native.cas(key, expected, new)

    @operation
    def add(self, key: Data, amount: int = 1, *, ttl: Duration | None = None) -> Call[int]:
        """Add to the decimal number in `key`, and return the sum.

        A missing key counts as 0. If this call creates the key, it is deleted after `ttl`.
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
        """Read all keys that start with `prefix`, and keep that copy current."""
        return self._native.mirror(prefix)

    @opens(Lease, AsyncLease)
    def lease(self, ttl: Duration = DEFAULT_TTL) -> Call[native.Lease]:
        """Create a lease, which expires about `ttl` after this process has died."""
        return self._native.lease(ttl)

    @opens(Lock, AsyncLock)
    def lock(
        self, name: Data, *, ttl: Duration = DEFAULT_TTL, wait: Duration | None = None
    ) -> Call[native.Lock]:
        """Wait in line for a lock, and raise LockTimeout after `wait`.

        A `wait` of 0 takes the lock only if it is free. If this process dies, the lock is released
        after about `ttl`.
        """
        return self._native.campaign(name, b"", ttl, wait)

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
    applied at most once. Locks, leases, watches and mirrors outlive the client that opened them.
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
        function, call = _Change(change), self._native.update(key)
        while isinstance(step := call.wait(), Question):
            call = function.answer(step)
        return function.result(step)

    def try_lock(self, name: Data, *, ttl: Duration = DEFAULT_TTL) -> Lock | None:
        """Take a lock if it is free, and return None if it is held."""
        lock = self._native.try_lock(name, ttl).wait()
        return None if lock is None else Lock(lock)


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
        function, call = _Change(change), self._native.update(key)
        while isinstance(step := await run(call), Question):
            call = function.answer(step)
        return function.result(step)

    async def try_lock(self, name: Data, *, ttl: Duration = DEFAULT_TTL) -> AsyncLock | None:
        """Take a lock if it is free, and return None if it is held."""
        lock = await run(self._native.try_lock(name, ttl))
        return None if lock is None else AsyncLock(lock)
