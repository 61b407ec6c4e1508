"""The GIL, signals, forks, exits and leaks, each in an interpreter of its own."""

import os
import signal
from pathlib import Path

import pytest
from conftest import PATIENCE, Run, free_address, queue_of, wait_until

import kvstore
from kvstore import Client

with_each_patch = pytest.mark.parametrize(
    "patch",
    [
        "import gevent as green, gevent.monkey; gevent.monkey.patch_all()",
        "import eventlet as green; green.monkey_patch()",
    ],
)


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


def test_inherited_locks_leases_and_watches_raise_and_do_nothing(run: Run, key: str) -> None:
    program = run(f"""
        import gc
        client = kvstore.Client()
        lock, lease, watch = client.lock("{key}"), client.lease(), client.watch("{key}")
        if os.fork() == 0:
            for use in [lock.__enter__, lock.close, lease.__enter__, lease.close, watch.next]:
                try:
                    use()
                except kvstore.Error as error:
                    print(error.code)
            client.close()
            del client, lock, lease, watch, use
            gc.collect()
            sys.exit()
        assert os.wait()[1] == 0
        assert client.leader("{key}").key == lock.key
        assert client.put("{key}", "", lease=lease.id) == next(watch).revision
        lock.close()
    """)
    assert program.finish().split() == ["forked"] * 5


def test_inherited_client_and_mirror_work_in_children_and_theirs(
    run: Run, client: Client, key: str
) -> None:
    program = run(f"""
        client = kvstore.Client()
        copy, mirror = client.with_options(timeout={PATIENCE}), client.mirror("{key}")
        mirror.wait_for_revision(client.put("{key}-old", "kept"))
        is_done = False

        def keep_busy():
            while not is_done:
                client.put("{key}-busy", "")

        def use(generations):
            assert mirror.snapshot()["{key}-old"] == b"kept"
            copy.add("{key}-count")
            revision = client.put("{key}-child", str(os.getpid()))
            assert mirror.wait_for_revision(revision).get_text("{key}-child") == str(os.getpid())
            if generations:
                fork(generations - 1)

        def fork(generations):
            if os.fork() == 0:
                use(generations)
                os._exit(0)
            assert os.wait()[1] == 0

        threading.Thread(target=keep_busy, daemon=True).start()
        for _ in range(10):
            fork(1)
        is_done = True
        use(0)
    """)
    program.finish()
    assert client.get(f"{key}-count") == b"21"


def test_inherited_client_keeps_its_login_and_its_cluster(run: Run, tmp_path: Path) -> None:
    (tmp_path / "password").write_text("secret")
    address = free_address()
    program = run(f"""
        os.chdir("{tmp_path}")

        def in_child():
            if os.fork() == 0:
                try:
                    print(client.with_options(timeout=patience).get("colour"))
                except kvstore.Error as error:
                    print(error.code)
                os._exit(0)
            os.wait()

        options = dict(listen="{address}", root_password_file="password")
        client, patience = kvstore.Client("{address}", user="root:secret"), {PATIENCE}
        with kvstore.Node("old", **options):
            client.put("colour", "blue")
            in_child()
        with kvstore.Node("new", **options) as node:
            node.wait_until_serving()
            patience = 0.5
            in_child()
    """)
    assert program.finish().split() == ["b'blue'", "unreachable"]


def test_daemon_keeps_the_files_that_reuse_inherited_descriptors(
    run: Run, key: str, tmp_path: Path
) -> None:
    program = run(f"""
        import gc
        inherited = kvstore.Client()
        asyncio.run(kvstore.AsyncClient().get("{key}"))
        inherited.put("{key}", "parent")
        if os.fork() == 0:
            os.closerange(3, 256)
            files = [os.open(f"{tmp_path}/{{n}}", os.O_WRONLY | os.O_CREAT) for n in range(64)]
            kvstore.Client().put("{key}", "new")
            inherited.put("{key}", "inherited")
            inherited.close()
            del inherited
            gc.collect()
            for file in files:
                os.write(file, b"own")
            sys.exit()
        assert os.wait()[1] == 0
    """)
    program.finish()
    assert [path.read_text() for path in tmp_path.iterdir()] == ["own"] * 64


@with_each_patch
def test_greenlets_take_turns_at_a_lock(
    run: Run, client: Client, key: str, patch: str, tmp_path: Path
) -> None:
    program = run(f"""
        {patch}
        node, client, inside = kvstore.Node("{tmp_path}"), kvstore.Client(), []

        def request():
            with client.lock("{key}"):
                inside.append(None)
                time.sleep(0.001)
                assert len(inside) == 1
                client.update("{key}", lambda old: (old or b"") + b"x")
                inside.pop()

        def serve():
            greenlets = [threading.Thread(target=request) for _ in range(10)]
            for greenlet in greenlets:
                greenlet.start()
            for greenlet in greenlets:
                greenlet.join()

        serve()
        child = os.fork()
        if not child:
            signal.alarm({PATIENCE})
            # Every child under eventlet needs this, because the parent's hub has its epoll.
            "eventlet" in sys.modules and green.hubs.use_hub()
        serve()
        if child:
            assert os.waitpid(child, 0)[1] == 0
    """)
    program.finish()
    assert client.get(key) == b"x" * 30


@with_each_patch
def test_greenlet_keeps_its_lock_when_the_client_is_closed(run: Run, key: str, patch: str) -> None:
    program = run(f"""
        {patch}
        client = kvstore.Client()
        lock = client.lock("{key}")
        assert client.try_lock("{key}-dropped")
        green.spawn(lambda: print(lock.is_lost))
        client.close()
        time.sleep(0.01)
        lock.release()
        print(kvstore.Client().leader("{key}-dropped"))
    """)
    assert program.finish().split() == ["False", "None"]


@with_each_patch
def test_backlog_lets_a_timeout_of_a_greenlet_fire(run: Run, key: str, patch: str) -> None:
    program = run(f"""
        {patch}
        client = kvstore.Client()
        watch = client.watch("{key}")
        for n in range(100):
            client.put("{key}", "")
            client.put(f"{key}/{{n}}", "")
        for stream in watch, client.scan("{key}"):
            next(stream)
            with green.Timeout(0.02, False):
                for _ in range(99):
                    next(stream)
                    end = time.monotonic() + 0.005
                    while time.monotonic() < end:
                        pass
                sys.exit("the timeout has not fired")
    """)
    program.finish()


@with_each_patch
def test_signal_handler_can_make_calls_in_the_hub(run: Run, key: str, patch: str) -> None:
    program = run(f"""
        {patch}

        def handle(number, frame):
            client = kvstore.Client()
            print(client.add("{key}"), len(list(client.scan("{key}"))))

        signal.signal(signal.SIGALRM, handle)
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        time.sleep(0.3)
    """)
    assert program.finish() == "1 1"


@with_each_patch
@pytest.mark.parametrize("before", ["", "kvstore.Client()"])
def test_log_survives_a_late_patch_and_a_fork(run: Run, key: str, patch: str, before: str) -> None:
    program = run(f"""
        os.dup2(1, 2)
        {before}
        {patch}
        kvstore.Client().get("{key}")
        if child := os.fork():
            assert os.waitpid(child, 0)[1] == 0
        else:
            "eventlet" in sys.modules and green.hubs.use_hub()
            kvstore.Client().lock("{key}").release()
            time.sleep(0.1)
    """)
    assert "Traceback" not in program.finish()


def test_first_client_needs_no_new_thread(run: Run, client: Client, key: str) -> None:
    program = run(f"""
        def fail(thread):
            raise RuntimeError("can't create new thread at interpreter shutdown")

        # Python 3.12 does this once the main thread has ended.
        threading.Thread.start = fail
        lock = kvstore.Client().lock("{key}", ttl=3600)
    """)
    program.finish()
    assert client.leader(key) is None


def test_exceptions_of_a_signal_handler_skip_no_item(run: Run, client: Client, key: str) -> None:
    for batch in range(30):
        puts = [kvstore.Op.put(f"{key}/{batch}/{n}", bytes(500)) for n in range(100)]
        client.txn(kvstore.Txn(then=puts))
    program = run(f"""
        class Limit(Exception):
            pass

        def interrupt(number, frame):
            global count
            if f"{{os.sep}}kvstore{{os.sep}}_" in frame.f_code.co_filename:
                count += 1
                raise Limit

        count, keys, scan = 0, [], kvstore.Client().scan("{key}")
        signal.signal(signal.SIGALRM, interrupt)
        signal.setitimer(signal.ITIMER_REAL, 0.0001, 0.0001)
        while True:
            try:
                for pair in scan:
                    keys.append(pair.key)
                break
            except Limit:
                pass
        signal.setitimer(signal.ITIMER_REAL, 0)
        print(len(keys), len(set(keys)), count > 0)
    """)
    assert program.finish() == "3000 3000 True"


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


def test_exit_releases_each_lock_once_no_python_code_can_run(
    run: Run, client: Client, key: str, tmp_path: Path
) -> None:
    busy = client.lock(f"{key}-awaited")
    program = run(f"""
        import atexit

        def after_the_handler_of_kvstore():
            print("exiting")
            sys.stdin.read()

        kvstore._process.EXIT_SECONDS = {PATIENCE}
        atexit.unregister(kvstore._process._exit)
        atexit.register(after_the_handler_of_kvstore)
        atexit.register(kvstore._process._exit)
        client = kvstore.Client()
        own = client.lock("{key}-own", ttl=3600)
        node = kvstore.Node("{tmp_path}")
        local = node.client().lock("local", ttl=3600)
        mirror, inside = client.mirror("{key}"), threading.Barrier(3)

        def hold():
            with client.lock("{key}-block", ttl=3600):
                inside.wait()
                time.sleep(3600)

        def hold_without_a_block():
            lock = client.lock("{key}-plain", ttl=3600)
            inside.wait()
            time.sleep(3600)

        def update():
            while True:
                client.update("{key}", lambda old: "busy")

        async def follow():
            async for _ in await kvstore.AsyncClient().watch("{key}"):
                pass

        watch = client.watch("{key}")
        for work in [
            hold,
            hold_without_a_block,
            lambda: client.lock("{key}-awaited", ttl=3600),
            update,
            lambda: list(watch),
            lambda: asyncio.run(follow()),
        ]:
            threading.Thread(target=work, daemon=True).start()
        inside.wait()
    """)
    names = [f"{key}-{name}" for name in ("own", "block", "plain")]
    assert program.line() == "exiting"
    wait_until(lambda: len(queue_of(client, f"{key}-awaited")) == 2)
    assert all(client.leader(name) for name in names)
    program.finish()
    assert not any(client.leader(name) for name in names)
    assert [pair.key for pair in queue_of(client, f"{key}-awaited")] == [busy.key]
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
