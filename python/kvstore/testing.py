"""A cluster of real nodes inside a test. With pytest, it is the fixture `kvstore_cluster`.

def test_write_survives_a_failover(kvstore_cluster):
    client = kvstore_cluster.client()
    client.put("colour", "blue")
    kvstore_cluster.kill(kvstore_cluster.leader())
    assert client.get("colour") == b"blue"
"""

import socket
import weakref

from . import _log, _process
from . import _native as native
from ._calls import Blocking
from ._client import AsyncClient, Client
from ._waiting import wait

__all__ = ["Cluster"]


class Cluster(Blocking):
    """Nodes with the ids 1 to `size`. Closing it stops them, and removes their data."""

    _native: native.Cluster

    def __init__(self, size: int = 3) -> None:
        _log.forward()
        before = set(_process.open_ports().values())
        self._native = wait(native.Cluster.start(size))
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
        return Client._of(native.Client(self.endpoints, None, None, None, None, None))

    def async_client(self) -> AsyncClient:
        """Create a client like `client`, for asyncio."""
        return AsyncClient._of(self.client()._native)

    def leader(self) -> int:
        """Return the id of the leader. During a failover, wait for the new one."""
        return wait(self._native.leader())

    def kill(self, node: int) -> None:
        """Stop a node as if its process had been killed. It keeps its data."""
        wait(self._native.act("kill", node))

    def restart(self, node: int) -> None:
        """Start a killed node again."""
        wait(self._native.act("restart", node))

    def silence(self, node: int) -> None:
        """Hold back all bytes to and from a node, as if its machine had stopped responding."""
        wait(self._native.act("silence", node))

    def heal(self, node: int) -> None:
        """End the silence of a node."""
        wait(self._native.act("heal", node))

    def cut_off_clients(self) -> None:
        """Hold back all bytes of all clients, so that their calls time out and their locks end."""
        wait(self._native.act("cut_off_clients", 0))

    def lose_next_write_response(self) -> None:
        """Apply the next write, and cut off the clients before they learn its result."""
        wait(self._native.act("lose_next_write_response", 0))

    def heal_clients(self) -> None:
        """Let the clients reach the nodes again."""
        wait(self._native.act("heal_clients", 0))
