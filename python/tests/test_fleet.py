"""Keys that expire, registrations, mirrors during an outage, and locks with several holders."""

import asyncio
import gc
import math
from datetime import timedelta

import pytest
from conftest import PATIENCE, Run, Servers, wait_until

import kvstore
from kvstore import Client, Op, Txn
from kvstore.testing import Cluster


@pytest.fixture(autouse=True)
def empty_store(client: Client) -> None:
    client.delete_all()


def test_ttl(client: Client) -> None:
    assert (client.ttl("a"), client.set_ttl("a", 60)) == (None, False)
    client.put("a", "1", ttl=3600)
    assert client.cas("b", None, "1", ttl=timedelta(hours=1))
    client.txn(Txn(then=[Op.put("c", "1", ttl=3600)]))
    assert all(3000 < (client.ttl(key) or 0) <= 3600 for key in "abc")
    assert client.set_ttl("a", None) and client.ttl("a") == math.inf
    client.set_ttl("b", 0.5)
    wait_until(lambda: client.get("b") is None)
    with client.lease() as lease:
        with pytest.raises(kvstore.Error, match="both a lease and a TTL"):
            client.put("d", "1", ttl=60, lease=lease.id)
        client.put("d", "1", lease=lease.id)
        with pytest.raises(kvstore.Error) as raised:
            client.set_ttl("d", 60)
    assert raised.value.code == "key_has_lease"


def test_registration_needs_no_reference(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    client.register("web", "old")
    gc.collect()
    wait_until(lambda: client.delete("web"))
    wait_until(lambda: client.get("web") == b"old")
    with client.register("web", "new") as newer:
        assert newer.wait_registered(PATIENCE) and client.get("web") == b"new"
        assert (newer.is_registered, newer.error) == (True, None)
    assert not newer.is_registered
    wait_until(lambda: client.get("web") == b"old")
    assert "nothing refers" not in caplog.text


def test_registration_shows_its_error(client: Client) -> None:
    client.put("setting", "permanent")
    with client.register("setting", "a") as registration:
        wait_until(lambda: registration.error)
        assert isinstance(error := registration.error, kvstore.Error) and error.code == "mismatch"
    assert client.get("setting") == b"permanent"


def test_registration_ends_with_its_process_and_not_with_a_child(run: Run, client: Client) -> None:
    code = """
        kvstore.Client().register("web", "a", ttl=3600).wait_registered()
        if os.fork() == 0:
            sys.exit()
        os.wait()
        print(kvstore.Client().get_pair("web").version)
    """
    program = run(code)
    assert (program.line(), program.process.wait(PATIENCE)) == ("1", 0)
    assert client.get("web") is None


def test_stale_mirror_opens_during_an_outage(kvstore_cluster: Cluster) -> None:
    client = kvstore_cluster.client()
    client.put("config/a", "1")
    for node in {1, 2, 3} - {kvstore_cluster.leader()}:
        kvstore_cluster.kill(node)
    with client.with_options(stale=True).mirror("config/") as mirror:
        assert (mirror.snapshot().get("config/a"), mirror.is_connected) == (b"1", False)


def test_slots_and_readers(servers: Servers, client: Client) -> None:
    async def take(**mode: int) -> bool:
        async with kvstore.AsyncClient(servers.endpoints) as other:
            if (lock := await other.try_lock("job", **mode)) is not None:  # type: ignore[arg-type]
                await lock.release()
            return lock is not None

    with client.lock("job", slots=2):
        assert asyncio.run(take(slots=2)) and not asyncio.run(take())
        with client.lock("job", slots=2):
            assert not asyncio.run(take(slots=2))
        with pytest.raises(kvstore.Error, match="2 slots"):
            client.lock("job", shared=True)
    with client.lock("job", shared=True), client.lock("job", shared=True):
        assert client.try_lock("job") is None
    for slots, shared in (0, False), (-1, False), (2, True):
        with pytest.raises(kvstore.Error, match="slot"):
            client.lock("job", slots=slots, shared=shared)
