"""Times the package beside etcd's clients for Python, each on three members on this machine.

etcd must be on PATH. All clients connect to the leader. Both clients for etcd need asyncio, so
their threads pass each call to one event loop. All callers share one counter, which on etcd is a
loop of a read and a transaction. Each caller has its own key, lock and watch.
Every lock has a lease.
"""

import argparse
import asyncio
import contextlib
import http.client
import itertools
import json
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import aetcd
import etcd_client

import kvstore

SMALL, LARGE = 100, 100_000
ROWS = [
    *itertools.product(["put", "get", "watch"], [SMALL, LARGE]),
    ("counter", None),
    ("lock", None),
]
TTL = 60
NAMES = (b"%d" % number for number in itertools.count())


class Ours:
    """Its methods return a result or an awaitable, as the client's do."""

    def __init__(self, client):
        self.client = client
        self.put, self.get, self.counter = client.put, client.get, client.add


class OursInThreads(Ours):
    def lock(self, key):
        self.client.lock(key, ttl=TTL).close()

    def watch(self, key, value):
        watch = self.client.watch(key)
        return lambda: (self.put(key, value), next(watch))


class InTasks:
    async def watch(self, key, value):
        events = await self.events(key)

        async def call():
            await self.put(key, value)
            await anext(events)

        return call


class OursInTasks(Ours, InTasks):
    name = "kvstore"

    @classmethod
    async def connect(cls, ports, stack):
        return cls(await stack.enter_async_context(kvstore.AsyncClient(map(str, ports))))

    async def lock(self, key):
        async with self.client.lock(key, ttl=TTL):
            pass

    async def events(self, key):
        return await self.client.watch(key)


class EtcdClientPy(InTasks):
    name = "etcd-client-py"

    @classmethod
    async def connect(cls, ports, stack):
        self = cls()
        self.etcd = etcd_client.Client([f"http://127.0.0.1:{port}" for port in ports])
        self.client = await stack.enter_async_context(self.etcd.connect())
        self.put, self.get = self.client.put, self.client.get
        return self

    async def counter(self, key):
        while True:
            old = bytes(await self.get(key))
            same = etcd_client.Compare.value(key, etcd_client.CompareOp.EQUAL, old)
            put = etcd_client.TxnOp.put(key, b"%d" % (int(old) + 1))
            if (await self.client.txn(etcd_client.Txn().when([same]).and_then([put]))).succeeded():
                return

    async def lock(self, key):
        async with self.etcd.with_lock(etcd_client.EtcdLockOption(key, ttl=TTL)):
            pass

    async def events(self, key):
        # This watch starts with its first read, so write until that read has ended.
        events = aiter(self.client.watch(key))
        first = asyncio.ensure_future(anext(events))
        while not first.done():
            await self.put(key, b"")
            await asyncio.wait([first], timeout=0.05)
        await self.put(key, b"last")
        while bytes((await anext(events)).value) != b"last":
            pass
        return events


class Aetcd(InTasks):
    name = "aetcd"

    @classmethod
    async def connect(cls, ports, stack):
        self = cls()
        options = {"grpc.enable_http_proxy": 0}
        client = aetcd.Client("127.0.0.1", ports[0], options=options)
        self.client = await stack.enter_async_context(client)
        self.put, self.get = client.put, client.get
        return self

    async def counter(self, key):
        while True:
            old = (await self.get(key)).value
            if await self.client.replace(key, old, b"%d" % (int(old) + 1)):
                return

    async def lock(self, key):
        async with self.client.lock(key, ttl=TTL):
            pass

    async def events(self, key):
        return aiter(await self.client.watch(key))


def calls_of(client, operation, size, callers):
    """Return each caller's key with its first value, and its call."""
    value, counter = b"0" * (size or 1), next(NAMES)
    for _ in range(callers):
        key = counter if operation == "counter" else next(NAMES)
        arguments = (key, value) if operation in ("put", "watch") else (key,)
        # aetcd would take an existing key for a lock that is held.
        stored = next(NAMES) if operation == "lock" else key
        yield (stored, value), lambda arguments=arguments: getattr(client, operation)(*arguments)


def rate_in_threads(calls, seconds):
    began = []
    barrier = threading.Barrier(len(calls), lambda: began.append(time.perf_counter()))

    def repeat(call):
        barrier.wait()
        for count in itertools.count(1):
            call()
            if time.perf_counter() >= began[0] + seconds:
                return count

    with ThreadPoolExecutor(len(calls)) as pool:
        return sum(pool.map(repeat, calls)) / (time.perf_counter() - began[0])


async def rate_in_tasks(calls, seconds):
    async def repeat(call):
        for count in itertools.count(1):
            await call()
            if time.perf_counter() >= began + seconds:
                return count

    began = time.perf_counter()
    return sum(await asyncio.gather(*map(repeat, calls))) / (time.perf_counter() - began)


def blocking_rate(port, operation, size, callers, seconds):
    with kvstore.Client(str(port)) as client:
        calls = []
        for pair, call in calls_of(OursInThreads(client), operation, size, callers):
            client.put(*pair)
            calls.append(call() if operation == "watch" else call)
        return rate_in_threads(calls, seconds)


async def rate(kind, port, mode, operation, size, callers, seconds):
    if kind is OursInTasks and mode == "threads":
        return blocking_rate(port, operation, size, callers, seconds)
    async with contextlib.AsyncExitStack() as stack:
        client = await kind.connect([port], stack)

        async def prepare(pair, call):
            await client.put(*pair)
            return await call() if operation == "watch" else call

        plans = calls_of(client, operation, size, callers)
        calls = await asyncio.gather(*itertools.starmap(prepare, plans))
        if mode == "tasks":
            return await rate_in_tasks(calls, seconds)
        loop = asyncio.get_running_loop()

        def bridged(call):
            async def run():
                await call()

            return lambda: asyncio.run_coroutine_threadsafe(run(), loop).result()

        return await asyncio.to_thread(rate_in_threads, list(map(bridged, calls)), seconds)


class Members:
    """Three processes of kvstore or of etcd."""

    def __init__(self, stack, directory, first_port, program=None):
        self.ports = [first_port, first_port + 1, first_port + 2]
        self.metric = b"\nkvstore_is_leader 1" if program else b"\netcd_server_is_leader 1"
        self.commands = {}
        for id, port in enumerate(self.ports, 1):
            if program:
                peers = ",".join(str(peer) for peer in self.ports if peer != port)
                command = [program, f"--id={id}", f"--port={port}", f"--peers={peers}"]
            else:
                url = "http://127.0.0.1:{}".format
                cluster = ",".join(f"{peer}={url(peer + 3)}" for peer in self.ports)
                command = ["etcd", f"--name={port}", f"--initial-cluster={cluster}"]
                command += [f"--{it}-client-urls={url(port)}" for it in ("listen", "advertise")]
                for it in "listen", "initial-advertise":
                    command.append(f"--{it}-peer-urls={url(port + 3)}")
            self.commands[port] = [*command, f"--data-dir={directory}/{port}"]
        self.processes = {}
        stack.callback(lambda: [self.kill(port) for port in self.processes])
        for port in self.ports:
            self.start(port)

    def start(self, port):
        quiet = subprocess.DEVNULL
        self.processes[port] = subprocess.Popen(self.commands[port], stdout=quiet, stderr=quiet)

    def kill(self, port):
        self.processes[port].kill()
        self.processes[port].wait()

    def get(self, port, path):
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
        with contextlib.closing(connection):
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read()

    def leader(self):
        """Return the leader's port, once all members serve."""
        for _ in range(600):
            for port, process in self.processes.items():
                if process.poll() is not None:
                    raise SystemExit(f"this has ended, so run it to see why: {self.commands[port]}")
            with contextlib.suppress(OSError):
                if all(self.get(port, "/readyz")[0] == 200 for port in self.ports):
                    for port in self.ports:
                        if self.metric in self.get(port, "/metrics")[1]:
                            return port
            time.sleep(0.1)
        raise SystemExit(f"the members on the ports {self.ports} have no leader after a minute")


async def through_a_kill(kind, members):
    """Return the longest time until a put succeeds, and how many calls have failed."""
    leader = members.leader()
    # aetcd knows only one member, so the first one must survive.
    ports = sorted(members.ports, key=lambda port: port == leader)
    longest = failures = 0
    async with contextlib.AsyncExitStack() as stack:
        client = await kind.connect(ports, stack)
        await client.put(b"kill", b"")
        killing = asyncio.get_running_loop().call_later(0.1, members.processes[leader].kill)
        while time.monotonic() < killing.when() + 0.5:
            began = time.perf_counter()
            while True:
                try:
                    await client.put(b"kill", b"")
                    break
                except Exception:
                    failures += 1
                    if time.perf_counter() > began + 60:
                        raise
            longest = max(longest, time.perf_counter() - began)
    members.kill(leader)
    members.start(leader)
    return longest, failures


def rust_rate(programs, port, operation, seconds):
    command = [programs / "kv_client", f"--port={port}", "--json", "bench", f"--op={operation}"]
    command += [f"--value-bytes={SMALL}", "--keys=1", "--fill", f"--seconds={max(1, seconds):.0f}"]
    output = subprocess.run(command, check=True, capture_output=True).stdout
    return json.loads(output.splitlines()[-1])["ops_per_s"]


async def main(options, stack):
    directory = stack.enter_context(tempfile.TemporaryDirectory(dir=options.directory))
    ours = Members(stack, directory, options.port, options.programs / "kvstore")
    theirs = Members(stack, directory, options.port + 3)
    kinds = {OursInTasks: ours, EtcdClientPy: theirs, Aetcd: theirs}

    names = "".join(f"{kind.name:>16}" for kind in kinds)
    print(f"{'calls per second':<34}{names}{'ratio to best':>16}")
    alone = {}
    for (operation, size), callers, mode in itertools.product(ROWS, [1, 64], ["threads", "tasks"]):
        rates = [
            await rate(kind, members.leader(), mode, operation, size, callers, options.seconds)
            for kind, members in kinds.items()
        ]
        alone[operation, size, callers, mode] = rates[0]
        what = f"{operation} {size:,} B" if size else operation
        cells = "".join(f"{rate:16,.0f}" for rate in rates)
        print(f"{what:<20}{callers:>3} {mode:<10}{cells}{rates[0] / max(rates[1:]):16.1f}")

    print(f"\n{'mean time of one call':<34}{'Rust':>16}{'blocking':>16}{'asyncio':>16}")
    for operation in "put", "get":
        rates = [rust_rate(options.programs, ours.leader(), operation, options.seconds)]
        rates += [alone[operation, SMALL, 1, mode] for mode in ("threads", "tasks")]
        print(f"{operation:<34}" + "".join(f"{1e6 / rate:13,.0f} µs" for rate in rates))

    print(f"\n{'through a kill of the leader':<34}{'longest put':>16}{'failed calls':>16}")
    for kind, members in kinds.items():
        longest, failures = await through_a_kill(kind, members)
        print(f"{kind.name:<34}{longest * 1000:13,.1f} ms{failures:16}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--programs", type=Path, required=True, help="has kvstore and kv_client")
    parser.add_argument("--seconds", type=float, default=0.8, help="the time for each figure")
    parser.add_argument("--port", type=int, default=25900, help="the first of nine ports")
    parser.add_argument("--directory", default="/var/tmp", help="where the members keep their data")
    with contextlib.ExitStack() as stack:
        asyncio.run(main(parser.parse_args(), stack))
