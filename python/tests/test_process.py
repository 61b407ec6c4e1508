"""The GIL, signals, forks, exits and leaks, each in an interpreter of its own."""

import os
import signal
from pathlib import Path

import pytest
from conftest import PATIENCE, Run, free_address

import kvstore
from kvstore import Client


def test_each_wait_releases_the_gil_and_ends_on_ctrl_c(run: Run, key: str, tmp_path: Path) -> None:
    members = {id: free_address() for id in (1, 2, 3)}
    program = run(f"""
        signal.signal(signal.SIGINT, signal.default_int_handler)
        client = kvstore.Client()
        lock, lease, mirror = client.lock("{key}"), client.lease(), client.mirror("{key}-")
        watch, leaders = client.watch("{key}"), client.observe("{key}")
        next(leaders)
        alone = kvstore.Node("{tmp_path}", id=1, members={members})
        leaderless = alone.client().with_options(timeout=3600)

        def interrupt():
            os.kill(os.getpid(), signal.SIGINT)

        def interrupt_next_wait():
            def notice(frame, event, function):
                if event == "c_call" and function.__qualname__ in ("Call.wait", "Call.poll"):
                    sys.setprofile(None)
                    is_waiting.set()

            # The other thread gets the GIL only once the wait has released it.
            is_waiting = threading.Event()
            threading.Thread(target=lambda: is_waiting.wait() and interrupt()).start()
            sys.setprofile(notice)

        sys.setswitchinterval(1000)

        async def wait_in_a_task():
            await kvstore.AsyncClient().lock("{key}")

        for wait in [
            lambda: client.lock("{key}"),
            lock.wait_lost,
            lease.wait_lost,
            lambda: mirror.wait_for_change(mirror.snapshot()),
            lambda: next(watch),
            lambda: next(leaders),
            lambda: leaderless.put("key", "value"),
            lambda: alone.wait_until_serving(3600),
            lambda: asyncio.run(wait_in_a_task()),
        ]:
            try:
                interrupt_next_wait()
                wait()
            except KeyboardInterrupt:
                print("interrupted")
    """)
    assert program.finish().split() == ["interrupted"] * 9


# The lease must be renewed within its TTL.
@pytest.mark.slow
def test_node_and_lease_go_on_while_python_holds_the_gil(run: Run, tmp_path: Path) -> None:
    program = run(f"""
        import ctypes, logging
        logging.basicConfig(level=1, filename=os.devnull)

        async def main():
            node = kvstore.Node("{tmp_path}")
            client = node.async_client()
            async with client.lock("job", ttl=10):
                task = asyncio.create_task((await client.watch("key")).next())
                await asyncio.sleep(0)
                print(node.address)
                # Unlike CDLL, PyDLL keeps the GIL. This returns when the test closes the input.
                ctypes.PyDLL(None).getchar()
                print((await task).events[0].value)

        asyncio.run(main())
    """)
    client = Client(program.line())
    client.put("key", "wakes a task")
    with pytest.raises(kvstore.LockTimeout):
        client.lock("job", wait=25)
    assert program.finish() == "b'wakes a task'"


def test_inherited_objects_raise_and_do_nothing_when_dropped(run: Run, key: str) -> None:
    program = run(f"""
        import gc
        client = kvstore.Client()
        lock, lease = client.lock("{key}"), client.lease()
        watch, mirror = client.watch("{key}"), client.mirror("{key}")
        if os.fork() == 0:
            uses = [lambda: client.get("key"), lock.__enter__, lock.close, lease.close]
            for use in [*uses, watch.next, mirror.snapshot]:
                try:
                    use()
                except kvstore.Error as error:
                    print(error.code)
            del client, lock, lease, watch, mirror, uses, use
            gc.collect()
            sys.exit()
        assert os.wait()[1] == 0
        assert client.leader("{key}").key == lock.key
        assert client.put("{key}", "", lease=lease.id) == next(watch).revision
        lock.close()
    """)
    assert program.finish().split() == ["forked"] * 6


def test_eight_children_keep_an_exact_counter(run: Run, client: Client, key: str) -> None:
    program = run(f"""
        import multiprocessing

        def count():
            client = kvstore.Client()
            with client.lease() as lease:
                os.write(1, b"%d " % (lease.id % 2**28))
                for _ in range(25):
                    client.add("{key}")

        parent = kvstore.Client()
        parent.add("{key}")
        parent.lease().close()
        children = [multiprocessing.get_context("fork").Process(target=count) for _ in range(8)]
        for child in children:
            child.start()
    """)
    random_bits_of_leases = set(program.finish().split())
    assert len(random_bits_of_leases) == 8
    assert client.get(key) == b"201"


@pytest.mark.parametrize("ending", ["node.close()", "os.kill(os.getpid(), signal.SIGKILL)"])
def test_surviving_child_does_not_block_a_restart(run: Run, tmp_path: Path, ending: str) -> None:
    members = {1: free_address()}
    parent = run(f"""
        node = kvstore.Node("{tmp_path}", id=1, members={members})
        client = node.client()
        client.put("colour", "blue")
        reader, writer = os.pipe()
        if os.fork() == 0:
            print(os.getpid())
            os.write(writer, b"started")
            sys.stdin.read()
            os._exit(0)
        os.read(reader, 1)
        {ending}
    """)
    child = int(parent.line())
    parent.process.wait(PATIENCE)
    with kvstore.Node(tmp_path, id=1, members=members) as node:
        assert node.client().get("colour") == b"blue"
    # This fails unless the child has survived until now.
    os.kill(child, signal.SIGKILL)


def test_child_keeps_its_own_file_in_the_directory_of_a_node(run: Run, tmp_path: Path) -> None:
    program = run(f"""
        node = kvstore.Node("{tmp_path}")
        own = os.open("{tmp_path}/own.log", os.O_WRONLY | os.O_CREAT)
        if os.fork() == 0:
            os.write(own, b"child")
            os._exit(0)
        assert os.wait()[1] == 0
    """)
    program.finish()
    assert (tmp_path / "own.log").read_text() == "child"


def test_child_keeps_no_port_or_lock_of_a_test_cluster(run: Run) -> None:
    program = run("""
        import contextlib, socket
        from kvstore.testing import Cluster

        def count():
            locks = ports = 0
            for name in os.listdir("/dev/fd"):
                with contextlib.suppress(OSError):
                    path = os.readlink(f"/dev/fd/{name}")
                    locks += path.endswith(("/node-1", "/node-1/lock"))
                    if not path.startswith("socket:"):
                        continue
                    with socket.socket(fileno=os.dup(int(name))) as found:
                        listens = found.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
                        is_reservation = found.type == socket.SOCK_DGRAM
                        ports += found.family == socket.AF_INET and (listens or is_reservation)
            return locks, ports

        own = socket.create_server(("127.0.0.1", 0))
        with Cluster(1) as cluster:
            if os.fork() == 0:
                print(*count())
                os._exit(0)
            os.wait()
            assert min(count()) > 1
            cluster.client().put("colour", "blue")
    """)
    assert program.finish() == "0 1"


def test_exit_releases_locks_unless_another_thread_is_inside(
    run: Run, client: Client, key: str, tmp_path: Path
) -> None:
    program = run(f"""
        kvstore._process.EXIT_SECONDS = {PATIENCE}
        client = kvstore.Client()
        own = client.lock("{key}-own", ttl=3600)
        node = kvstore.Node("{tmp_path}")
        local = node.client().lock("local", ttl=3600)
        mirror, is_inside = client.mirror("{key}"), threading.Event()

        def hold():
            with client.lock("{key}-busy", ttl=3600):
                is_inside.set()
                time.sleep(3600)

        def update():
            while True:
                client.update("{key}", lambda old: "busy")

        async def follow():
            async for _ in await kvstore.AsyncClient().watch("{key}"):
                pass

        watch = client.watch("{key}")
        for work in [hold, update, lambda: list(watch), lambda: asyncio.run(follow())]:
            threading.Thread(target=work, daemon=True).start()
        is_inside.wait()
    """)
    program.finish()
    assert client.leader(f"{key}-own") is None
    assert client.leader(f"{key}-busy") is not None
    with kvstore.Node(tmp_path) as node:
        assert node.client().leader("local") is None


def test_exit_does_not_crash_while_calls_of_daemon_threads_fail(run: Run) -> None:
    program = run("""
        client, started = kvstore.Client(), threading.Barrier(5)
        client.close()

        def fail():
            started.wait()
            while True:
                try:
                    client.get("key")
                except kvstore.Error:
                    pass

        class Pause:
            # This lets the threads ask for the GIL after the interpreter has begun to end.
            def __del__(self, sleep=time.sleep):
                sleep(0.2)

        for _ in range(4):
            threading.Thread(target=fail, daemon=True).start()
        started.wait()
        time.sleep(0.1)
        sys.pause = Pause()
    """)
    program.finish()


@pytest.mark.parametrize(
    "call", ["kvstore.Client().update(*args)", "asyncio.run(kvstore.AsyncClient().update(*args))"]
)
def test_exit_does_not_crash_inside_an_update_function(run: Run, key: str, call: str) -> None:
    program = run(f"""
        import json
        is_inside = threading.Event()

        def change(old):
            is_inside.set()
            while True:
                time.sleep(0.001)

        class Pause:
            # This lets the thread ask for the GIL after the interpreter has begun to end.
            def __del__(self, sleep=time.sleep):
                sleep(0.2)

        args = "{key}", change
        threading.Thread(target=lambda: {call}, daemon=True).start()
        is_inside.wait()
        json.pause = Pause()
    """)
    program.finish()


def test_exit_ends_the_thread_that_logs(run: Run, tmp_path: Path) -> None:
    program = run(f"""
        import atexit
        node = kvstore.Node("{tmp_path}")
        kvstore._process.EXIT_SECONDS = {PATIENCE}
        atexit._run_exitfuncs()
        print(threading.active_count())
    """)
    assert program.finish() == "1"


def test_exit_does_not_wait_for_a_cluster_that_is_gone(run: Run, tmp_path: Path) -> None:
    program = run(f"""
        node = kvstore.Node("{tmp_path}")
        lock = node.client().with_options(timeout=3600).lock("job", ttl=3600)
        node.close()
    """)
    program.finish()


@pytest.mark.parametrize(
    ("calls", "clients"), [(4000, 100), pytest.param(1_000_000, 10_000, marks=pytest.mark.slow)]
)
def test_calls_and_clients_leak_nothing(run: Run, key: str, calls: int, clients: int) -> None:
    program = run(f"""
        import gc

        def usage():
            gc.collect()
            pages = int(open("/proc/self/statm").read().split()[1])
            counts = [len(os.listdir(f"/proc/self/{{it}}")) for it in ("task", "fd")]
            return counts, sys.getallocatedblocks(), pages * os.sysconf("SC_PAGE_SIZE")

        async def call(count):
            async def repeat():
                for _ in range(count // 100):
                    await client.get("{key}")
                    await client.put("{key}", "value")

            client = kvstore.AsyncClient()
            await asyncio.gather(*(repeat() for _ in range(50)))

        def work(calls, clients):
            asyncio.run(call(calls))
            for _ in range(clients):
                kvstore.Client().put("{key}", "value")
                asyncio.run(kvstore.AsyncClient().get("{key}"))
            # A client's thread ends shortly after the client. A leak makes this wait forever.
            while usage()[0] != idle:
                time.sleep(0.01)
            return usage()[1:]

        kvstore.Client().close()
        while len(os.listdir("/proc/self/task")) > threading.active_count():
            time.sleep(0.01)
        idle = usage()[0]
        before = work({calls} // 10, {clients} // 20)
        after = work({calls}, {clients} // 2)
        print(after[0] - before[0], after[1] - before[1])
    """)
    objects, memory = map(int, program.finish(PATIENCE + calls / 1000).split())
    assert objects < 1000
    assert memory < 4 * 2**20
