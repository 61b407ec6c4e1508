"""A cluster of real nodes inside a test. With pytest, it is the fixture `kvstore_cluster`.

def test_write_survives_a_failover(kvstore_cluster):
    client = kvstore_cluster.client()
    client.put("colour", "blue")
    kvstore_cluster.kill(kvstore_cluster.leader())
    assert client.get("colour") == b"blue"
"""

import socket
import weakref

from . import _native as native
from . import _process
from ._calls import Blocking
from ._client import AsyncClient, Client

__all__ = ["Cluster"]


class Cluster(Blocking):
    """Nodes with the ids 1 to `size`. Closing it stops them, and removes their data."""

    _native: native.Cluster

    def __init__(self, size: int = 3) -> None:
        _process.forward_logs()
        before = set(_process.open_ports().values())
        self._native = native.Cluster.start(size).wait()
        new = set(_process.open_ports().values()) - before
        # The cluster reserves each of its TCP ports by binding the UDP port with the same number.
        kinds = socket.SOCK_STREAM, socket.SOCK_DGRAM
        ports = {port for port in new if all(port._replace(type=kind) in new for kind in kinds)}
        _process.occupied[id(self)] = _process.Resources(self._native.directories(), ports)
        self._forget = weakref.finalize(self, _process.occupied.pop, id(self), None)

    def close(self) -> None:
        """Stop the nodes, and remove their data. A second call does nothing."""
        try:
            super().close()
        finally:
            self._forget()

    @property
    def endpoints(self) -> str:
        """The addresses for a program that connects by itself, as in KVSTORE_ENDPOINTS."""
        return self._native.endpoints()

    def client(self) -> Client:
        """Create a client, which ignores the KVSTORE_* variables."""
        return Client._of(native.Client(self.endpoints, None, None, None, None))

    def async_client(self) -> AsyncClient:
        """Create a client like `client`, for asyncio."""
        return AsyncClient._of(self.client()._native)

    def leader(self) -> int:
        """Return the id of the leader. During a failover, wait for the new one."""
        return self._native.leader().wait()

    def kill(self, node: int) -> None:
        """Stop a node as if its process had been killed. It keeps its data."""
        self._native.act("kill", node).wait()

    def restart(self, node: int) -> None:
        """Start a killed node again."""
        self._native.act("restart", node).wait()

    def silence(self, node: int) -> None:
        """Hold back all bytes to and from a node, as if its machine had stopped responding."""
        self._native.act("silence", node).wait()

    def heal(self, node: int) -> None:
        """End the silence of a node."""
        self._native.act("heal", node).wait()

    def cut_off_clients(self) -> None:
        """Hold back all bytes of all clients, so that their calls time out and their locks end."""
        self._native.act("cut_off_clients", 0).wait()

    def lose_next_write_response(self) -> None:
        """Apply the next write, and cut off the clients before they learn its result."""
        self._native.act("lose_next_write_response", 0).wait()

    def heal_clients(self) -> None:
        """Let the clients reach the nodes again."""
        self._native.act("heal_clients", 0).wait()
