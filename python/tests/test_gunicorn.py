"""The manual's service for gunicorn, through reloads, killed workers and a killed leader."""

import contextlib
import os
import signal
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from conftest import PATIENCE, Servers, free_address, queue_of, wait_until

from kvstore import Client

EXAMPLES = Path(__file__).parent.parent / "examples"
WORKERS = 3


@pytest.mark.slow
@pytest.mark.parametrize("preload", [[], ["--preload"]])
@pytest.mark.parametrize("kind", [["--threads=4"], ["--worker-class=gevent"]])
def test_service(servers: Servers, client: Client, kind: list[str], preload: list[str]) -> None:
    address, visits = free_address(), list[int]()
    client.put("config/greeting", "Hello")
    client.put("visits", "0")
    reports = client.watch("report")
    services = client.watch("services/", prefix=True)

    def visit(_: object = None) -> str:
        with urllib.request.urlopen(f"http://{address}", timeout=PATIENCE) as response:
            greeting, number = response.read().decode().split(", visitor ")
        visits.append(int(number))
        return str(greeting)

    def check(greeting: str, former: set[bytes]) -> tuple[int, set[bytes]]:
        """Wait until the service has recovered. Return the job's worker, and the contenders."""
        client.put("config/greeting", greeting)
        wait_until(lambda: not former & {pair.key for pair in queue_of(client, "reporter")})
        wait_until(lambda: list(client.scan("services/shop/")))
        wait_until(lambda: len(queue_of(client, "reporter")) == WORKERS)
        with ThreadPoolExecutor(8) as pool:
            wait_until(lambda: set(pool.map(visit, range(40))) == {greeting})
        queue = queue_of(client, "reporter")
        wait_until(
            lambda: (client.get("report") or b"").endswith(b" %d" % queue[0].create_revision)
        )
        return int((client.get("report") or b"").split()[0]), {pair.key for pair in queue}

    options = [f"--bind={address}", f"--workers={WORKERS}", *kind, *preload]
    master = subprocess.Popen(
        [sys.executable, "-B", "-m", "gunicorn", *options, "shop:app"],
        cwd=EXAMPLES,
        env=os.environ | {"KVSTORE_ENDPOINTS": servers.endpoints},
        start_new_session=True,
    )
    try:
        worker, contenders = check("Started", set())
        for _ in range(2):
            master.send_signal(signal.SIGHUP)
            worker, contenders = check("Reloaded", contenders)
        assert len(list(iter(lambda: services.next(0), None))) == 1
        holder = queue_of(client, "reporter")[0].key
        os.kill(worker, signal.SIGKILL)
        check("Replaced", {holder})
        leader = servers.leader()
        servers.programs[leader].kill()
        check("Failed over", set())
        servers.start(leader)
        master.terminate()
        assert master.wait(PATIENCE) == 0
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(master.pid, signal.SIGKILL)
    # The workers have left the queue at their exit, long before their leases could expire.
    assert queue_of(client, "reporter") == []
    wait_until(lambda: not list(client.scan("services/shop/")))
    assert sorted(visits) == list(range(1, len(visits) + 1))
    values = [changes.events[0].value or b"" for changes in iter(lambda: reports.next(0), None)]
    tokens = [int(value.split()[1]) for value in values]
    assert tokens == sorted(tokens) and len(set(tokens)) >= 4
