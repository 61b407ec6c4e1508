"""A node that runs inside this process."""

import os
import socket
from collections.abc import Mapping

from . import _log, _process
from . import _native as native
from ._calls import Blocking, Data, Duration, Path
from ._client import AsyncClient, Client, login
from ._errors import create
from ._waiting import wait


class Node(Blocking):
    """A node on threads of this process, which runs until it is closed or the interpreter exits.

    It is the same node as the program `kvstore`. Closing it transfers its leadership. Starting and
    closing it block, so asyncio code does both outside its loop, or through `asyncio.to_thread`.
    """

    _native: native.Node

    def __init__(
        self,
        directory: Path,
        *,
        id: int | None = None,
        members: Mapping[int, str] | None = None,
        listen: str | None = None,
        join: bool = False,
        tls: tuple[Path, Path, Path] | None = None,
        root_password_file: Path | None = None,
        reset_root_password: bool = False,
        insecure: bool = False,
        memory_budget: int | None = None,
    ) -> None:
        """Start a node, and return once it has loaded its data from `directory`.

        Alone, it takes a free port on loopback. For a cluster, give each node the same `members`,
        which maps ids to HOST:PORT, and its own `id`. `listen` is the address to bind, if that is
        another one. With `join`, the node never creates a cluster. `tls` has the files of the CA,
        the certificate and its key. `root_password_file` turns authentication on. Without either,
        the node serves only its own Unix account, unless it is `insecure`. `reset_root_password`
        sets that password even if the cluster has had users, so use it for one start only.

        The node can store 30% of its `memory_budget` beyond 64 MiB. The default of 256 MiB, which
        is `256 * 2**20`, gives 57 MiB.
        """
        if (id is None) != (members is None):
            raise create("invalid", "a member needs both an id and the members: give both")
        _log.forward()
        cluster = None if id is None or members is None else (id, dict(members))
        access = root_password_file, reset_root_password, insecure
        node = self._native = wait(
            native.Node.start(directory, cluster, listen, join, tls, access, memory_budget)
        )
        host, _, port = node.bound_address().rpartition(":")
        listener = _process.Port(socket.SOCK_STREAM, host.strip("[]"), int(port))
        _process.occupied[node] = _process.Resources([os.path.abspath(directory)], {listener})
        _process.nodes.add(node)

    def close(self) -> None:
        """Stop the node, and release its port and its directory. A second call does nothing."""
        try:
            super().close()
        finally:
            _process.nodes.discard(self._native)
            _process.occupied.pop(self._native, None)

    @property
    def address(self) -> str:
        """The HOST:PORT at which clients and other nodes reach this node."""
        return self._native.address()

    @property
    def is_serving(self) -> bool:
        """Whether the node knows the leader and has caught up. This suits a health check."""
        return self._native.is_serving()

    @property
    def leader(self) -> int | None:
        """The id of the leader that this node knows."""
        return self._native.leader()

    def metrics(self) -> str:
        """Return the node's metrics in Prometheus's text format."""
        return self._native.metrics()

    def wait_until_serving(self, timeout: Duration = 20) -> None:
        """Wait until the node serves. A client's calls do that by themselves."""
        wait(self._native.wait_until_serving(timeout))

    def client(self, *, user: str | None = None, password: Data | None = None) -> Client:
        """Create a client for this node's cluster, which goes on if this node stops."""
        return Client._of(self._native.client(login(user, password)))

    def async_client(self, *, user: str | None = None, password: Data | None = None) -> AsyncClient:
        """Create a client like `client`, for asyncio."""
        return AsyncClient._of(self._native.client(login(user, password)))
