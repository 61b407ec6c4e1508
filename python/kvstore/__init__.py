"""A replicated key-value store whose writes are applied exactly once, through every failure.

    with kvstore.Node("data") as node:
        client = node.client()  # or kvstore.Client("db1:9001,db2:9001,db3:9001")
        client.put("colour", "blue")
        with client.lock("job") as lock:
            print(client.add("invoices", 1), lock.token)

Keys and values are `bytes`, and a `str` stands for its UTF-8. A duration is a number of seconds or
a `timedelta`. `AsyncClient` has the same calls for asyncio, and `kvstore.testing` has a cluster for
tests. Clients and nodes log to the logger "kvstore".
"""

from ._client import AsyncClient, Client
from ._errors import (
    Compacted,
    Error,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    ResultsLost,
    Unavailable,
)
from ._handles import AsyncMirror, AsyncStream, AsyncWatch, Mirror, Stream, Watch
from ._held import AsyncLease, AsyncLock, AsyncRegistration, Lease, Lock, Registration
from ._native import Changes, Compare, Event, KeyValue, Op, Snapshot, Txn, TxnResult
from ._node import Node

__all__ = [
    "AsyncClient",
    "AsyncLease",
    "AsyncLock",
    "AsyncMirror",
    "AsyncRegistration",
    "AsyncStream",
    "AsyncWatch",
    "Changes",
    "Client",
    "Compacted",
    "Compare",
    "Error",
    "Event",
    "KeyValue",
    "Lease",
    "Lock",
    "LockLost",
    "LockTimeout",
    "Mirror",
    "Node",
    "Op",
    "OutcomeUnknown",
    "Registration",
    "ResultsLost",
    "Snapshot",
    "Stream",
    "Txn",
    "TxnResult",
    "Unavailable",
    "Watch",
]
