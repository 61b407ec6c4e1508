#!/usr/bin/env python3
"""Measures the overhead of the live view and of metrics scrapes. Runs three nodes on ports 19001 to 19003.

    cargo build --release && python3 benches/system/observe.py
"""

import http.client
import json
import os
import shutil
import signal
import statistics
import subprocess
import tempfile
import threading
import time

PROGRAMS = os.path.join(os.environ.get("CARGO_TARGET_DIR", "target"), "release")
PORTS = [19001, 19002, 19003]
ROUNDS = 7


def start(port, place):
    peers = ",".join(str(other) for other in PORTS if other != port)
    command = [f"{PROGRAMS}/kvstore", "--id", str(port - 19000), "--port", str(port), "--peers", peers]
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    return subprocess.Popen([*command, "--data-dir", f"{place}/{port}"], **quiet)


def client(*words):
    command = [f"{PROGRAMS}/kv_client", "--port", ",".join(map(str, PORTS)), "--json", *words]
    return json.loads(subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()[-1])


def get(port, path):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    connection.request("GET", path)
    return connection.getresponse()


class Watchers:
    """Two viewers that stream every node's events like the live view, plus one scrape per node per second."""

    def __enter__(self):
        self.end = threading.Event()
        self.streams = [get(port, "/events") for port in PORTS * 2]
        self.threads = [threading.Thread(target=self.read, args=(stream,)) for stream in self.streams]
        self.threads.append(threading.Thread(target=self.scrape))
        for thread in self.threads:
            thread.start()

    def read(self, stream):
        while not self.end.is_set() and stream.read1():
            pass

    def scrape(self):
        while not self.end.wait(1):
            for port in PORTS:
                get(port, "/metrics").read()

    def __exit__(self, *_):
        self.end.set()
        for thread in self.threads:
            thread.join()


def compare(clients, figure):
    """Prints the ratio of `figure` with watchers to `figure` without, from alternating runs."""
    load = lambda: client("bench", "--clients", str(clients), "--seconds", "3")[figure]
    ratios = []
    for _ in range(ROUNDS):
        with Watchers():
            watched = load()
        ratios.append(watched / load())
    print(f"{clients} clients, {figure}, watched to not watched: median {statistics.median(ratios):.3f} of {ROUNDS} pairs "
          f"({min(ratios):.3f} to {max(ratios):.3f})", flush=True)


def making_the_text():
    """Measures the time to render /metrics, by comparing a fresh scrape with cached ones right after it."""
    connection = http.client.HTTPConnection("127.0.0.1", PORTS[0])
    def took(path="/metrics"):
        began = time.perf_counter()
        connection.request("GET", path)
        connection.getresponse().read()
        return time.perf_counter() - began
    differences = []
    for _ in range(50):
        time.sleep(0.11)
        for _ in range(5):
            took("/livez")  # warm up after the sleep
        made, kept = took(), statistics.median(took() for _ in range(5))
        differences.append(1e6 * (made - kept))
    print(f"making the text of /metrics: median {statistics.median(differences):.0f} us more than giving it again", flush=True)


def steps_of_a_death(nodes):
    """Measures the delay between an election step and its arrival at a viewer."""
    leader = next(node["id"] for node in client("status")["nodes"] if node["role"] == "leader")
    streams = {port: get(port, "/events") for port in PORTS if port != 19000 + leader}
    delays = []
    def read(stream):
        struck = time.time()
        while line := stream.readline():
            if line.startswith(b"data: ") and b'"what"' in line:
                step = json.loads(line[6:])
                if step["at_us"] / 1e6 > struck:
                    delays.append(1e3 * (time.time() - step["at_us"] / 1e6))
                if step["what"] in ("new leader", "first commit") and step["at_us"] / 1e6 > struck:
                    return
    threads = [threading.Thread(target=read, args=(stream,)) for stream in streams.values()]
    for thread in threads:
        thread.start()
    time.sleep(1)
    nodes[19000 + leader].send_signal(signal.SIGKILL)
    for thread in threads:
        thread.join()
    nodes[19000 + leader].wait()
    return delays


place = tempfile.mkdtemp(prefix="kvstore-observe-")
running = {port: start(port, place) for port in PORTS}
try:
    client("put", "ready", "yes")
    compare(64, "ops_per_s")
    compare(1, "p50_us")
    making_the_text()
    late = []
    for _ in range(10):
        late += steps_of_a_death(running)
        running = {port: node if node.poll() is None else start(port, place) for port, node in running.items()}
        time.sleep(1)
    print(f"{len(late)} steps of 10 elections were read after {statistics.median(late):.1f} ms, at most {max(late):.1f} ms")
finally:
    for node in running.values():
        node.kill()
        node.wait()
    shutil.rmtree(place)
