#!/usr/bin/env python3
"""Measures how long membership changes take and how they affect clients. Runs four nodes on ports 19001 to 19004.

    cargo build --release && python3 benches/system/members.py bootstrap joining changes leaving large far
"""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time

PROGRAMS = os.path.join(os.environ.get("CARGO_TARGET_DIR", "target"), "release")
PORTS = {node: 19000 + node for node in (1, 2, 3, 4)}
ALL = ",".join(map(str, PORTS.values()))
FAR = {node: 19100 + node for node in PORTS}
PLACE = tempfile.mkdtemp(prefix="kvstore-members-")
running = {}


def start(node, peers, ports=PORTS):
    peers = ",".join(str(ports[peer]) for peer in peers)
    command = [f"{PROGRAMS}/kvstore", "--id", str(node), "--port", str(PORTS[node]), "--peers", peers]
    command += ["--advertise", f"127.0.0.1:{ports[node]}"]
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    running[node] = subprocess.Popen([*command, "--data-dir", f"{PLACE}/{node}"], **quiet)


def end(node, how=signal.SIGKILL):
    process = running.pop(node)
    process.send_signal(how)
    process.wait()


def empty():
    for node in list(running):
        end(node)
    shutil.rmtree(PLACE, ignore_errors=True)


def client(*words):
    ended = subprocess.run([f"{PROGRAMS}/kv_client", "--port", ALL, "--json", *words], capture_output=True, text=True)
    assert ended.returncode == 0, ended
    return json.loads(ended.stdout.splitlines()[-1])


def load(*options):
    command = [f"{PROGRAMS}/kv_client", "--port", ALL, "--json", "bench", *options]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)


def summary(process):
    figures = json.loads(process.communicate()[0])
    assert figures["errors"] == figures["unknown"] == 0, figures
    return figures


def cluster(ports=PORTS):
    empty()
    for node in (1, 2, 3):
        start(node, {1, 2, 3} - {node}, ports)
    client("put", "ready", "yes")


def wait_for_vote():
    began = time.monotonic()
    while [row["role"] for row in client("member", "list")["members"]].count("voter") < 4:
        pass
    return time.monotonic() - began


def leave():
    client("member", "remove", "4", "--wait")
    running.pop(4).wait()
    # Do not delete the directory yet, because that would delay the syncs of all nodes on this disk.
    os.rename(f"{PLACE}/4", tempfile.mkdtemp(prefix="left-", dir=PLACE))


def tell(what, seconds):
    times = sorted(1000 * one for one in seconds)
    share = lambda part: times[int(part * (len(times) - 1))]
    print(f"{what}: {len(times)} times, ms: min {times[0]:.0f}, p50 {share(0.5):.0f}, p90 {share(0.9):.0f}, "
          f"max {times[-1]:.0f}", flush=True)


def bootstrap():
    def once():
        empty()
        start(1, (2, 3))
        start(2, (1, 3))
        time.sleep(0.5)
        began = time.monotonic()
        start(3, (1, 2))
        client("put", "ready", "yes")
        return time.monotonic() - began
    tell("last start line to first acknowledged put", [once() for _ in range(20)])


def joining():
    cluster()
    summary(load("--keys", "1024", "--value-bytes", "1024", "--fill", "--count", "1"))
    def once():
        client("member", "add", "4")
        start(4, (1,))
        took = wait_for_vote()
        leave()
        return took
    tell("start of an empty node to its vote, 1 MiB", [once() for _ in range(20)])


def changes():
    cluster()
    before, quiet = client("status")["term"], summary(load("--clients", "4", "--rate", "400", "--seconds", "20"))
    writes, began = load("--clients", "4", "--rate", "400", "--seconds", "60"), time.monotonic()
    cycles = 0
    while time.monotonic() < began + 58:
        start(4, (1,))
        client("member", "add", "4", "--wait")
        leave()
        cycles += 1
    busy = summary(writes)
    print(f"{cycles} times a fourth voter came and left: {client('status')['term'] - before} elections; p50, p99 of a put "
          f"{busy['p50_us']:.0f}, {busy['p99_us']:.0f} us, longest gap {busy['longest_gap_ms']:.0f} ms; without changes "
          f"{quiet['p50_us']:.0f}, {quiet['p99_us']:.0f} us, {quiet['longest_gap_ms']:.0f} ms", flush=True)


def leaving():
    def once(how):
        cluster()
        writes = load("--clients", "4", "--rate", "400", "--seconds", "2")
        time.sleep(1)
        how()
        return summary(writes)["longest_gap_ms"] / 1000
    ways = {
        "SIGTERM of the leader": lambda: end(1, signal.SIGTERM),
        "removal of the leader": lambda: client("member", "remove", "1", "--force", "--wait"),
        "nothing": lambda: None,
    }
    for name, way in ways.items():
        tell(f"longest gap between acknowledged puts in 2 s around {name}", [once(way) for _ in range(10)])


def large(ports=PORTS):
    cluster(ports)
    keys = ("--keys", "16384", "--value-bytes", "65536")
    summary(load(*keys, "--clients", "8", "--fill", "--count", "1"))
    writes = (*keys, "--clients", "16", "--rate", "80")
    quiet = summary(load(*writes, "--seconds", "20"))
    client("member", "add", "4")
    busy = load(*writes, "--seconds", "60")
    start(4, (1,), ports)
    took = wait_for_vote()
    busy = summary(busy)
    print(f"1 GiB under 5 MiB/s of puts: vote after {took:.1f} s; p99 of a put {quiet['p99_us'] / 1000:.1f} ms before, "
          f"{busy['p99_us'] / 1000:.1f} ms in the minute from its start on", flush=True)


async def relay(node):
    """A proxy in front of a node that delays traffic by 15 ms in each direction."""
    async def carry(reader, writer):
        queue = asyncio.Queue()
        async def deliver():
            while True:
                due, data = await queue.get()
                await asyncio.sleep(max(0, due - time.monotonic()))
                if not data:
                    return writer.close()
                writer.write(data)
                await writer.drain()
        delivery = asyncio.create_task(deliver())
        data = True
        while data:
            try:
                data = await reader.read(1 << 18)
            except OSError:
                data = b""
            queue.put_nowait((time.monotonic() + 0.015, data))
        await asyncio.gather(delivery, return_exceptions=True)

    async def connect(reader, writer):
        try:
            there = await asyncio.open_connection("127.0.0.1", PORTS[node], limit=1 << 20)
        except OSError:
            return writer.close()
        await asyncio.gather(carry(reader, there[1]), carry(there[0], writer))

    await asyncio.start_server(connect, "127.0.0.1", FAR[node], limit=1 << 20)


def far():
    """Repeats the measurement over links with a 30 ms round trip."""
    loop = asyncio.new_event_loop()
    for node in PORTS:
        loop.run_until_complete(relay(node))
    threading.Thread(target=loop.run_forever, daemon=True).start()
    large(FAR)


try:
    for name in sys.argv[1:]:
        {"bootstrap": bootstrap, "joining": joining, "changes": changes, "leaving": leaving, "large": large, "far": far}[name]()
finally:
    empty()
