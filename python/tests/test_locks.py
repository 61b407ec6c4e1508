"""A block never runs without its lock, and a cancelled call leaves nothing behind."""

import asyncio

import pytest
from conftest import PATIENCE, Servers

import kvstore
from kvstore import Client


def lose(client: Client, lock: kvstore.Lock) -> None:
    client.delete(lock.key)
    assert lock.wait_lost(PATIENCE)


def test_block_does_not_run_without_its_lock(client: Client, key: str) -> None:
    lock = client.lock(key)
    with pytest.raises(kvstore.LockTimeout), client.lock(key, wait=0.1):
        pytest.fail("another holder has the lock")
    lose(client, lock)
    with pytest.raises(kvstore.LockLost), lock:
        pytest.fail("the lock is lost")
    with client.lock(key) as released:
        pass
    with pytest.raises(kvstore.LockLost), released:
        pytest.fail("the lock is released")


def test_leaving_the_block_reports_a_loss(client: Client, key: str) -> None:
    with pytest.raises(kvstore.LockLost, match="key was deleted"), client.lock(key) as lock:
        lose(client, lock)


def test_loss_hides_no_other_exception(client: Client, key: str) -> None:
    with pytest.raises(ZeroDivisionError) as raised, client.lock(key) as lock:
        lose(client, lock)
        raise ZeroDivisionError
    assert "lock lost" in raised.value.__notes__[0]


def test_wait_of_zero_takes_a_free_lock(client: Client, key: str) -> None:
    with client.lock(key, wait=0), pytest.raises(kvstore.LockTimeout):
        client.lock(key, wait=0)
    with pytest.raises(ValueError, match="above 0 s"):
        client.campaign(key, "address", wait=0)


def test_dropping_a_lock_releases_it(client: Client, key: str) -> None:
    client.lock(key, ttl=3600)
    client.lock(key, wait=PATIENCE).close()


def test_exception_in_an_update_changes_nothing(client: Client, key: str) -> None:
    revision = client.put(key, "text")
    with pytest.raises(ValueError, match="invalid literal"):
        client.update(key, lambda old: str(int(old or 0) + 1))
    pair = client.get_pair(key)
    assert pair and pair.mod_revision == revision
    assert client.update(key, lambda old: "next") == b"next"


def test_interrupted_or_cancelled_update_gives_up_its_turn(servers: Servers, key: str) -> None:
    class Interrupt(BaseException):
        pass

    def interrupt(old: bytes | None) -> str:
        raise Interrupt

    async def main() -> None:
        client = kvstore.AsyncClient(servers.endpoints)
        with pytest.raises(Interrupt) as raised:
            await client.update(key, interrupt)
        with pytest.raises(TypeError, match="str or bytes, not int"):
            await client.update(key, lambda old: 1)  # type: ignore[arg-type, return-value]
        task = asyncio.create_task(client.update(key, lambda old: None))
        await asyncio.sleep(0)
        task.cancel()
        assert await client.update(key, lambda old: old or "first") == b"first"
        # The traceback has kept the interrupted call's frames alive until now.
        assert raised.tb

    asyncio.run(main())


def test_leaving_an_async_block_reports_a_loss(servers: Servers, key: str) -> None:
    async def main() -> None:
        client = kvstore.AsyncClient(servers.endpoints)
        async with client.lock(key) as lock:
            await client.delete(lock.key)
            assert await lock.wait_lost(PATIENCE)

    with pytest.raises(kvstore.LockLost):
        asyncio.run(main())


def test_cancelled_task_leaves_the_line_and_its_block(servers: Servers, key: str) -> None:
    async def main() -> None:
        client = kvstore.AsyncClient(servers.endpoints)
        line = await client.watch(key, prefix=True)
        is_inside = asyncio.Event()

        async def hold() -> None:
            async with client.lock(key, ttl=3600):
                is_inside.set()
                await asyncio.Future()

        holder = asyncio.create_task(hold())
        await is_inside.wait()
        waiter = asyncio.create_task(hold())
        joined = [(await anext(line)).events[0].key for _ in range(2)]
        for task in waiter, holder:
            task.cancel()
            [event] = (await anext(line)).events
            assert (event.key, event.value) == (joined.pop(), None)

    asyncio.run(asyncio.wait_for(main(), PATIENCE))


def test_cancelled_reader_loses_no_item_and_close_ends_one(servers: Servers, key: str) -> None:
    async def main() -> None:
        client = kvstore.AsyncClient(servers.endpoints)
        watch = await client.watch(key)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(watch), 0.01)
        revision = await client.put(key, "1")
        assert (await anext(watch)).revision == revision

        reader = asyncio.create_task(watch.next())
        await asyncio.sleep(0)
        with pytest.raises(kvstore.Error, match="another caller"):
            await watch.next()
        await watch.close()
        assert await reader is None

    asyncio.run(asyncio.wait_for(main(), PATIENCE))


def test_release_ends_a_wait_for_the_loss(servers: Servers, key: str) -> None:
    async def main() -> None:
        client = kvstore.AsyncClient(servers.endpoints)
        async with client.lock(key, ttl=3600) as lock:
            lost = asyncio.create_task(lock.wait_lost())
            await asyncio.sleep(0)
        assert await client.leader(key) is None
        assert await lost

    asyncio.run(asyncio.wait_for(main(), PATIENCE))


def test_close_ends_a_wait_for_a_mirror(servers: Servers, key: str) -> None:
    async def main() -> None:
        async with kvstore.AsyncClient(servers.endpoints).mirror(key) as mirror:
            waiter = asyncio.create_task(mirror.wait_for_change(mirror.snapshot()))
            await asyncio.sleep(0)
        with pytest.raises(kvstore.Error, match="closed"):
            await waiter

    asyncio.run(asyncio.wait_for(main(), PATIENCE))


@pytest.mark.parametrize("kind", ["lock", "lease"])
def test_waiter_keeps_nothing_after_a_cancelled_close(
    servers: Servers, key: str, kind: str
) -> None:
    async def main() -> None:
        client = kvstore.AsyncClient(servers.endpoints)
        held: kvstore.AsyncLock | kvstore.AsyncLease
        if kind == "lock":
            held = await client.lock(f"{key}-lock", ttl=3600)
            await client.put(key, "", lease=held.lease)
        else:
            held = await client.lease(3600)
            await client.put(key, "", lease=held.id)
        watch = await client.watch(key)
        lost = asyncio.create_task(held.wait_lost())
        await asyncio.sleep(0)
        # A cancelled task would already have sent the revocation.
        held._close().cancel()
        assert await lost
        assert (await anext(watch)).events[0].value is None

    asyncio.run(asyncio.wait_for(main(), PATIENCE))
