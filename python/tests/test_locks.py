"""A block never runs without its lock, and a cancelled call leaves nothing behind."""

import asyncio
import contextlib
import gc
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType

import pytest
from conftest import PATIENCE, Run, Servers, queue_of, wait_until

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


def test_lock_without_a_reference_stays_held_and_is_reported(
    client: Client, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert client.try_lock(key)
    client.put(f"{key}-leased", "", lease=client.lease().id)
    assert client.try_lock(key) is None and client.get(f"{key}-leased") == b""
    of_lock, of_lease = caplog.messages
    assert f"the lock '{key}' from {__file__}:" in of_lock
    assert "the lease " in of_lease and __file__ in of_lease


def test_released_or_lost_lock_is_dropped_in_silence(
    client: Client, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    client.lock(key).release()
    lose(client, client.lock(key))
    assert caplog.messages == []


def test_second_entry_raises_and_releases_nothing(client: Client, key: str) -> None:
    with client.lock(key) as lock, ThreadPoolExecutor() as pool:
        with pytest.raises(kvstore.Error, match="another block"):
            pool.submit(lock.__enter__).result()
        with pytest.raises(kvstore.Error, match="another block"), lock:
            pytest.fail("a block is already running")
        assert not lock.is_lost


def test_closing_a_client_releases_all_but_a_block_if_nothing_else_runs(
    run: Run, client: Client, key: str
) -> None:
    program = run(f"""
        client = kvstore.Client()
        idle, lease = client.with_options().lock("{key}"), client.lease()
        thread = threading.Thread(target=lambda: client.lock("{key}-orphan"))
        thread.start()
        thread.join()
        with client.lock("{key}-block"):
            client.with_options().close()
            assert not idle.is_lost
            client.close()
        lease.close()
        try:
            idle.release()
        except kvstore.LockLost as error:
            print(error)
        os._exit(0)
    """)
    assert "closing its client" in program.finish()
    assert client.leader(key) is None and client.leader(f"{key}-orphan") is None


def test_closing_a_client_keeps_what_another_thread_may_use(
    servers: Servers, client: Client, key: str
) -> None:
    closed, names = Client(servers.endpoints), ["dropped", "kept", "taken", "handed"]
    with ThreadPoolExecutor(1) as pool:
        assert closed.try_lock(f"{key}-dropped")
        kept = closed.lock(f"{key}-kept")
        assert pool.submit(lambda: bool(closed.try_lock(f"{key}-taken"))).result()
        handed = [closed.lock(f"{key}-handed")]
        assert pool.submit(lambda: bool(handed.pop())).result()
        closed.close()
        assert [name for name in names if client.leader(f"{key}-{name}")] == names[1:]
        del kept
        wait_until(lambda: client.leader(f"{key}-kept") is None)


def test_closing_a_client_keeps_what_a_helper_task_has_taken(run: Run, key: str) -> None:
    program = run(f"""
        async def main():
            client = kvstore.AsyncClient()
            [lock] = await asyncio.gather(client.lock("{key}"))
            if await asyncio.create_task(client.try_lock("{key}-dropped")):
                await asyncio.create_task(client.close())
                assert kvstore.Client().leader("{key}-dropped")
            await lock.release()

        asyncio.run(main())
    """)
    program.finish()


@pytest.mark.parametrize(
    "method", ["_statement", "_enter", "__exit__", "__aexit__", "close", "_close"]
)
def test_interrupted_entry_or_exit_releases_the_lock(
    servers: Servers, client: Client, key: str, method: str
) -> None:
    def interrupt(frame: FrameType, event: str, _: object) -> None:
        # A signal handler can raise here too, before the first line of a function.
        if frame.f_code.co_name == method and "kvstore" in frame.f_globals["__name__"]:
            raise ZeroDivisionError

    async def main() -> None:
        async with kvstore.AsyncClient(servers.endpoints).lock(key, ttl=3600):
            sys.settrace(interrupt)

    with pytest.raises(ZeroDivisionError):
        if method == "__aexit__":
            asyncio.run(main())
        else:
            lock = client.lock(key, ttl=3600)
            sys.settrace(interrupt)
            with lock:
                pass
    wait_until(lambda: (gc.collect(), client.leader(key))[1] is None)


def test_entry_without_a_statement_outlives_its_references(client: Client, key: str) -> None:
    contextlib.ExitStack().enter_context(client.lock(f"{key}-stack"))
    lock = client.lock(key)
    assert hasattr(lock, "__exit__")
    lock.__enter__()
    del lock
    gc.collect()
    for name in key, f"{key}-stack":
        with pytest.raises(kvstore.LockTimeout):
            client.lock(name, wait=0.1)


def test_block_does_not_run_with_a_closed_lease(client: Client) -> None:
    lease = client.lease()
    lease.close()
    with pytest.raises(kvstore.Error, match="lease is already"), lease:
        pytest.fail("the lease is closed")


def test_repeat_of_a_failed_release_reports_no_success(tmp_path: Path) -> None:
    with kvstore.Node(tmp_path) as node:
        node.wait_until_serving(PATIENCE)
        client = node.client().with_options(timeout=2)
        lock, lease = client.lock("job", ttl=3600), client.lease(3600)
    for release in lock.release, lease.close:
        with pytest.raises((kvstore.Unavailable, kvstore.OutcomeUnknown)):
            release()
        with pytest.raises(kvstore.Error, match="earlier release has failed"):
            release()


def test_closing_a_copy_ends_no_wait(client: Client, key: str) -> None:
    copy = client.with_options(timeout=PATIENCE)
    with ThreadPoolExecutor() as pool:
        with client.lock(key):
            waiter = pool.submit(copy.lock, key)
            wait_until(lambda: len(queue_of(client, key)) == 2)
            copy.close()
        waiter.result().release()


def test_acquisition_of_a_cancelled_task_is_released(servers: Servers, key: str) -> None:
    async def main() -> None:
        client = kvstore.AsyncClient(servers.endpoints)
        watch = await client.watch(key, prefix=True)
        task = asyncio.create_task(client.lock(key, ttl=3600))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        # The cluster grants the lock while this loop is blocked, so the task cannot receive it.
        wait_until(lambda: Client(servers.endpoints).leader(key))
        assert task.cancel()
        assert [(await anext(watch)).events[0].value for _ in range(2)] == [b"", None]

    asyncio.run(asyncio.wait_for(main(), PATIENCE))


def test_queued_update_passes_on_the_first_exception(client: Client, key: str) -> None:
    is_inside, may_end, failures = threading.Event(), threading.Event(), [TimeoutError()]

    def slow(old: bytes | None) -> str:
        is_inside.set()
        may_end.wait()
        return "first"

    def interrupted(old: bytes | None) -> str:
        # A time limit raises only once, so a second run would succeed.
        if failures:
            raise failures.pop()
        return "second"

    async def main() -> None:
        shared = kvstore.AsyncClient._of(client._native)
        queued = asyncio.create_task(shared.update(key, interrupted))
        await asyncio.sleep(0.05)
        may_end.set()
        await queued

    with ThreadPoolExecutor() as pool, pytest.raises(TimeoutError):
        pool.submit(client.update, key, slow)
        is_inside.wait()
        asyncio.run(main())
    assert client.get(key) == b"first"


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
