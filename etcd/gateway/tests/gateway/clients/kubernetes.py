"""Loads kube-apiserver, without retries, while the store's leader fails. Run by kubernetes.rs.

Fails if a request fails, a list is stale, a watch event is lost or repeated, a watch cache is filled again, or
a consistent list has to bypass the cache.
"""

import argparse
import collections
import http.client
import itertools
import json
import os
import ssl
import sys
import threading
import time
import traceback
import urllib.parse

WORKERS = 4
OBJECTS_PER_WORKER = 5
PAGE_SIZE = 2
# A worker's pause between requests. During a fault it does not pause, so that the fault hits
# requests in flight.
PAUSE_SECONDS = 0.1
TIMEOUT_SECONDS = 240
# kube-apiserver compares each cache with the store after five minutes.
CONSISTENCY_CHECK_SECONDS = 300
CONFIG_MAPS = "/api/v1/namespaces/load/configmaps"

parser = argparse.ArgumentParser()
parser.add_argument("--token", required=True)
for option in ["--port", "--compaction-seconds", "--kills", "--freezes", "--seconds"]:
    parser.add_argument(option, type=int, required=True)
options = parser.parse_args()

in_fault = threading.Event()
stopping = threading.Event()


def exit_on_exception(failure):
    traceback.print_exception(failure.exc_type, failure.exc_value, failure.exc_traceback)
    os._exit(1)


def wait_until(description, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.2)


class Api:
    """One connection to kube-apiserver."""

    def __init__(self):
        context = ssl.create_default_context(cafile="cert.pem")
        self.connection = http.client.HTTPSConnection(
            "127.0.0.1", options.port, context=context, timeout=TIMEOUT_SECONDS
        )

    def open(self, method, path, body=None, **query):
        headers = {"Authorization": f"Bearer {options.token}", "Content-Type": "application/json"}
        url = f"{path}?{urllib.parse.urlencode(query)}"
        self.connection.request(method, url, body and json.dumps(body).encode(), headers)
        return self.connection.getresponse()

    def send(self, method, path, body=None, **query):
        response = self.open(method, path, body, **query)
        return response.status, response.read().decode()

    def call(self, method, path, body=None, **query):
        status, text = self.send(method, path, body, **query)
        if status >= 300:
            raise RequestFailed(status, f"{method} {path} {query}: {text}")
        return json.loads(text)

    def metric(self, name):
        """Returns the values of a metric by their labels."""
        status, text = self.send("GET", "/metrics")
        assert status == 200, text
        samples = (line.rsplit(" ", 1) for line in text.splitlines() if line.startswith(name + "{"))
        return {series[len(name) :]: int(float(value)) for series, value in samples}


class RequestFailed(Exception):
    def __init__(self, status, text):
        super().__init__(f"status {status}: {text}")
        self.status = status


def version(item):
    return int(item["metadata"]["resourceVersion"])


class Worker(threading.Thread):
    """Writes objects that no other worker touches, so it knows what each list and watch must contain."""

    def __init__(self, label):
        super().__init__(daemon=True)
        self.label = label
        self.api = Api()
        self.objects = {}
        self.events = collections.defaultdict(list)
        self.requests = collections.Counter()
        self.longest = 0

    def call(self, kind, *request, **query):
        in_fault.wait(PAUSE_SECONDS)
        start = time.monotonic()
        response = self.api.call(*request, **query)
        self.longest = max(self.longest, time.monotonic() - start)
        self.requests[kind] += 1
        return response

    def run(self):
        for number in itertools.count():
            if stopping.is_set():
                return
            name = f"{self.label}-{number}"
            created = {"metadata": {"name": name, "labels": {"worker": self.label}}, "data": {"state": "new"}}
            self.record("ADDED", name, self.call("create", "POST", CONFIG_MAPS, created))
            updated = {**self.objects[name], "data": {"state": "updated"}}
            self.record("MODIFIED", name, self.call("update", "PUT", f"{CONFIG_MAPS}/{name}", updated))
            assert self.call("get", "GET", f"{CONFIG_MAPS}/{name}") == self.objects[name]
            if len(self.objects) > OBJECTS_PER_WORKER:
                self.delete(next(iter(self.objects)))
            self.check_list(limit=PAGE_SIZE if number % 2 else 0)

    def record(self, event_type, name, item):
        self.objects[name] = item
        self.events[name].append((event_type, version(item)))

    def delete(self, name):
        self.call("delete", "DELETE", f"{CONFIG_MAPS}/{name}")
        del self.objects[name]
        # The response to a delete has no resource version.
        self.events[name].append(("DELETED", None))

    def check_list(self, limit):
        listed, query = [], {"labelSelector": f"worker={self.label}", "limit": limit}
        start = time.monotonic()
        while True:
            try:
                page = self.call("list", "GET", CONFIG_MAPS, **query)
            except RequestFailed as failure:
                # On a slow machine, a list's revision can be compacted before its last page is
                # read.
                if failure.status == 410 and time.monotonic() - start >= options.compaction_seconds:
                    self.requests["list that outlasted the compaction interval"] += 1
                    return
                raise
            listed += [(item["metadata"]["name"], version(item)) for item in page["items"]]
            query["continue"] = page["metadata"].get("continue")
            if not query["continue"]:
                break
        expected = sorted((name, version(item)) for name, item in self.objects.items())
        assert listed == expected, f"listed {listed}, expected {expected}"


class Watcher(threading.Thread):
    """Records the events of one watch, which is never reopened, until the object `end` is created."""

    def __init__(self, start_version):
        super().__init__(daemon=True)
        self.version = start_version
        self.events = collections.defaultdict(list)

    def run(self):
        seconds = options.seconds + 3600
        query = {"watch": "true", "resourceVersion": self.version, "timeoutSeconds": seconds}
        for line in Api().open("GET", CONFIG_MAPS, **query):
            event = json.loads(line)
            assert event.get("type") in ("ADDED", "MODIFIED", "DELETED"), event
            item = event["object"]
            assert version(item) > self.version, f"{event} came after version {self.version}"
            self.version = version(item)
            name = item["metadata"]["name"]
            if name == "end":
                return
            self.events[name].append((event["type"], None if event["type"] == "DELETED" else self.version))
        raise AssertionError("kube-apiserver ended the watch")


def inject_faults():
    """Spreads the kills and freezes evenly over the run."""
    counts = {"kill": options.kills, "freeze": options.freezes}
    faults = sorted(((index + 0.5) / count, fault) for fault, count in counts.items() for index in range(count))
    interval = options.seconds / (len(faults) + 1)
    for _, fault in faults:
        time.sleep(interval)
        in_fault.set()
        print(f"{fault} the leader")
        assert sys.stdin.readline(), "the test has exited"
        in_fault.clear()
    time.sleep(interval)


def total(samples, label=""):
    return sum(value for labels, value in samples.items() if label in labels)


def check_caches(api, initializations_before):
    initializations = api.metric("apiserver_watch_cache_initializations_total")
    # A cache may finish its first list after kube-apiserver has become ready.
    refilled = [cache for cache, count in initializations.items() if count > initializations_before.get(cache, 1)]
    print(f"watch caches: {len(initializations)}, filled again: {len(refilled)}")
    assert initializations and not refilled, refilled

    reads = api.metric("apiserver_watch_cache_consistent_read_total")
    cached, fallbacks = total(reads, 'fallback="false"'), total(reads, 'fallback="true"')
    print(f"consistent lists from the cache: {cached}, fallbacks to the store: {fallbacks}")
    assert cached > 0 and fallbacks == 0, reads

    checks = api.metric("apiserver_storage_consistency_checks_total")
    passed = total(checks, 'status="success"')
    print(f"comparisons of a cache with the store: {total(checks)}, equal: {passed}")
    assert total(checks, 'status="failure"') == 0, checks
    assert passed > 0 or options.seconds <= CONSISTENCY_CHECK_SECONDS, checks


def main():
    threading.excepthook = exit_on_exception
    api = Api()
    wait_until("kube-apiserver to be ready", lambda: api.send("GET", "/readyz")[0] == 200)
    api.call("POST", "/api/v1/namespaces", {"metadata": {"name": "load"}})
    first_version = version(api.call("GET", CONFIG_MAPS))
    initializations = api.metric("apiserver_watch_cache_initializations_total")

    start = time.monotonic()
    watcher = Watcher(first_version)
    workers = [Worker(f"worker{number}") for number in range(WORKERS)]
    for thread in [watcher, *workers]:
        thread.start()
    inject_faults()
    # kube-apiserver closes a connection that has been idle for 90 s.
    api = Api()
    oldest = {"resourceVersion": first_version, "resourceVersionMatch": "Exact"}
    wait_until("a compaction", lambda: api.send("GET", CONFIG_MAPS, **oldest)[0] == 410)
    stopping.set()
    for worker in workers:
        worker.join()
    api.call("POST", CONFIG_MAPS, {"metadata": {"name": "end"}})
    watcher.join()

    requests = sum((worker.requests for worker in workers), collections.Counter())
    print(f"{time.monotonic() - start:.0f} s, leader kills: {options.kills}, freezes: {options.freezes}")
    print(f"requests: {sum(requests.values())} {dict(requests)}, none failed")
    print(f"longest request: {max(worker.longest for worker in workers) * 1000:.0f} ms")
    expected = {name: events for worker in workers for name, events in worker.events.items()}
    for name in expected.keys() | watcher.events.keys():
        assert watcher.events[name] == expected.get(name), (name, watcher.events[name], expected.get(name))
    print(f"watch events: {sum(map(len, expected.values()))}, none lost or repeated")
    check_caches(api, initializations)


main()
