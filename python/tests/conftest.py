"""Nodes and programs in processes of their own."""

import os
import random
import socket
import subprocess
import sys
import textwrap
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import kvstore

# Only a test that fails waits this long.
PATIENCE = 60
ROOT = Path(__file__).parents[2]
KV_CLIENT = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug/kv_client"
PRELUDE = "import asyncio, kvstore, os, signal, sys, threading, time\n"


def free_address() -> str:
    """Return a loopback address below the ports that the system gives to outgoing connections."""
    for port in random.sample(range(25000, 26000), 1000):
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return f"127.0.0.1:{port}"
    raise AssertionError("no port is free")


def wait_until(is_true: Callable[[], object]) -> None:
    end = time.monotonic() + PATIENCE
    while not is_true():
        assert time.monotonic() < end, "the condition has not become true"
        time.sleep(0.01)


def queue_of(client: kvstore.Client, lock: str) -> list[kvstore.KeyValue]:
    """Return the contenders for `lock`, oldest first."""
    return sorted(client.scan(f"{lock}/"), key=lambda pair: pair.create_revision)


class Program:
    """A Python program in a new interpreter."""

    def __init__(self, code: str, endpoints: str = "") -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-u", "-c", PRELUDE + textwrap.dedent(code)],
            env=os.environ | {"KVSTORE_ENDPOINTS": endpoints},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def line(self) -> str:
        assert self.process.stdout
        return str(self.process.stdout.readline().strip())

    def finish(self, patience: float = PATIENCE) -> str:
        """Close its input, expect a successful exit, and return the rest of its output."""
        assert self.process.stdin and self.process.stdout
        self.process.stdin.close()
        assert self.process.wait(patience) == 0
        return str(self.process.stdout.read().strip())

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Servers:
    """Three processes, each with an embedded node, that are their own cluster."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.members: dict[int, str] = {}
        while len(set(self.members.values())) < 3:
            self.members = {id: free_address() for id in (1, 2, 3)}
        self.endpoints = ",".join(self.members.values())
        self.programs: dict[int, Program] = {}

    def start(self, *ids: int) -> None:
        for id in ids:
            self.programs[id] = Program(f"""
                node = kvstore.Node("{self.directory}/{id}", id={id}, members={self.members})
                while True:
                    node.wait_until_serving({PATIENCE})
                    print(node.leader)
                    if not sys.stdin.readline():
                        break
            """)
        for id in ids:
            assert self.programs[id].line()

    def leader(self) -> int:
        program = self.programs[1]
        while True:
            print(file=program.process.stdin, flush=True)
            if (line := program.line()) != "None":
                return int(line)


class Run:
    """Starts programs whose clients find `servers`."""

    def __init__(self, servers: Servers) -> None:
        self.servers = servers
        self.programs: list[Program] = []

    def __call__(self, code: str) -> Program:
        self.programs.append(Program(code, self.servers.endpoints))
        return self.programs[-1]


@pytest.fixture(scope="session", autouse=True)
def without_variables() -> None:
    for name in [name for name in os.environ if name.startswith("KVSTORE_")]:
        del os.environ[name]


@pytest.fixture(scope="session")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    servers = Servers(tmp_path_factory.mktemp("servers"))
    try:
        servers.start(1, 2, 3)
        yield servers
    finally:
        for program in servers.programs.values():
            program.kill()


@pytest.fixture
def run(servers: Servers) -> Iterator[Run]:
    run = Run(servers)
    yield run
    for program in run.programs:
        program.kill()


@pytest.fixture
def client(servers: Servers) -> Iterator[kvstore.Client]:
    with kvstore.Client(servers.endpoints) as client:
        yield client


@pytest.fixture
def key() -> str:
    """A key that no other test uses."""
    return uuid.uuid4().hex
