"""The rules that the shell and Python share. Each scenario runs through both of them."""

import json
import os
import re
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from conftest import KV_CLIENT, PATIENCE, Servers, free_address, queue_of, wait_until

import kvstore
from kvstore import Client
from kvstore.testing import Cluster


class Result(NamedTuple):
    """The error's code or "ok", and its message."""

    code: str
    message: str = ""


class Shell:
    def __init__(self, endpoints: str, timeout: float = PATIENCE, user: str | None = None) -> None:
        self.words = [str(KV_CLIENT), "--json", "--endpoints", endpoints, f"--timeout={timeout}s"]
        self.environment = os.environ | ({"KVSTORE_USER": user} if user else {})
        self.process: subprocess.Popen[str] | None = None

    def run(self, *words: str, inside: Callable[[], object] | None = None) -> dict[str, Any]:
        process = self.process = subprocess.Popen(
            [*self.words, *words],
            env=self.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert process.stdout
        line = process.stdout.readline()
        if line == "inside\n" and inside:
            inside()
        *_, last = (line + process.communicate(timeout=PATIENCE)[0] or "inside").splitlines()
        if last != "inside":
            return dict(json.loads(last))
        return {} if process.returncode == 0 else {"error": "cancelled"}

    def result(self, *words: str, inside: Callable[[], object] | None = None) -> Result:
        printed = self.run(*words, inside=inside)
        code = printed.get("error", "ok")
        # The shell's name for this error is stable too.
        return Result(code.replace("lock_held", "lock_timed_out"), printed.get("message", ""))

    def add(self, key: str, write_id: tuple[str, int]) -> Result:
        return self.result("--client-id", write_id[0], "--seq", str(write_id[1]), "add", key, "1")

    def delete_prefix(self, prefix: str) -> Result:
        return self.result("delete", "--prefix", prefix)

    def delete_all(self) -> Result:
        return self.result("delete", "--all")

    def campaign(
        self, name: str, wait: float = PATIENCE, inside: Callable[[], object] = lambda: None
    ) -> Result:
        job = "sh", "-c", "echo inside; cat"
        return self.result("elect", name, "value", f"--wait={wait}s", "--", *job, inside=inside)

    def close(self) -> None:
        assert self.process
        self.process.terminate()


class Python:
    def __init__(self, endpoints: str, timeout: float = PATIENCE, user: str | None = None) -> None:
        self.client = Client(endpoints, timeout=timeout, user=user)

    def result(self, call: Callable[[], object]) -> Result:
        try:
            call()
        except kvstore.Error as error:
            return Result(error.code, str(error))
        return Result("ok")

    def add(self, key: str, write_id: tuple[str, int]) -> Result:
        return self.result(lambda: self.client.with_options(write_id=write_id).add(key))

    def delete_prefix(self, prefix: str) -> Result:
        return self.result(lambda: self.client.delete_prefix(prefix))

    def delete_all(self) -> Result:
        return self.result(self.client.delete_all)

    def campaign(
        self, name: str, wait: float = PATIENCE, inside: Callable[[], object] = lambda: None
    ) -> Result:
        def hold() -> None:
            with self.client.campaign(name, "value", wait=wait):
                inside()

        return self.result(hold)

    def close(self) -> None:
        self.client.close()


Interface = type[Shell | Python]
pytestmark = pytest.mark.parametrize("connect", [Shell, Python])


@pytest.fixture
def start() -> Iterator[Callable[..., Future[Result]]]:
    with ThreadPoolExecutor() as pool:
        yield pool.submit


def test_outage_under_a_given_id_is_an_unknown_outcome(connect: Interface) -> None:
    result = connect(free_address(), timeout=0.2).add("count", ("billing", 1))
    assert result.code == "outcome_unknown" and "no node reachable" in result.message


def test_only_a_call_of_its_own_deletes_everything(connect: Interface, tmp_path: Path) -> None:
    with kvstore.Node(tmp_path) as node:
        client = node.client()
        client.put("colour", "blue")
        assert connect(node.address).delete_prefix("").code == "invalid"
        nested = kvstore.Txn(otherwise=[kvstore.Op.delete("", prefix=True)])
        with pytest.raises(kvstore.Error, match="the prefix is empty"):
            client.txn(kvstore.Txn(then=[kvstore.Op.txn(nested)]))
        assert client.get("colour") == b"blue"
        assert connect(node.address).delete_all().code == "ok"
        assert list(client.scan()) == []


def test_release_reports_a_key_that_was_deleted_just_before(
    connect: Interface, servers: Servers, client: Client, key: str
) -> None:
    # The holder's watch sees the delete before the release in only some of these runs.
    for _ in range(10):
        result = connect(servers.endpoints).campaign(key, inside=lambda: client.delete_prefix(key))
        assert result.code == "lock_lost"


def test_timeout_means_that_another_holder_was_seen(
    connect: Interface, servers: Servers, client: Client, key: str
) -> None:
    for wait in 0, 0.001:
        assert connect(free_address(), timeout=0.2).campaign(key, wait).code == "unreachable"
        assert connect(servers.endpoints).campaign(key, wait).code == "ok"
        with client.lock(key):
            assert connect(servers.endpoints).campaign(key, wait).code == "lock_timed_out"
            assert len(queue_of(client, key)) == 1


# The waiter must join the queue within its wait.
@pytest.mark.slow
def test_outage_during_a_wait_is_not_reported_as_a_holder(
    connect: Interface, start: Callable[..., Future[Result]]
) -> None:
    with Cluster(1) as cluster:
        client = cluster.client()
        lock = client.lock("job", ttl=3600)
        waiter = start(connect(cluster.endpoints).campaign, "job", 3)
        wait_until(lambda: len(queue_of(client, "job")) == 2)
        cluster.cut_off_clients()
        assert waiter.result().code in ("timed_out", "unreachable")
        cluster.heal_clients()
        lock.release()


def test_waiter_whose_lease_ends_joins_again(
    connect: Interface,
    servers: Servers,
    client: Client,
    key: str,
    start: Callable[..., Future[Result]],
) -> None:
    with client.lock(key):
        waiter = start(connect(servers.endpoints).campaign, key)
        wait_until(lambda: len(queue_of(client, key)) == 2)
        lease = queue_of(client, key)[1].lease
        assert Shell(servers.endpoints).result("lease", "revoke", f"{lease:016x}").code == "ok"
        wait_until(lambda: len(queue_of(client, key)) == 2)
    assert waiter.result().code == "ok"


def test_closed_waiter_leaves_the_queue(
    connect: Interface,
    servers: Servers,
    client: Client,
    key: str,
    start: Callable[..., Future[Result]],
) -> None:
    with client.lock(key):
        interface = connect(servers.endpoints)
        waiter = start(interface.campaign, key)
        wait_until(lambda: len(queue_of(client, key)) == 2)
        interface.close()
        assert waiter.result().code == "cancelled"
        wait_until(lambda: len(queue_of(client, key)) == 1)


def test_lease_that_has_ended_is_closed_without_an_error_of_its_own(
    connect: Interface, servers: Servers, client: Client, key: str
) -> None:
    def revoke(lease: int | None) -> None:
        assert Shell(servers.endpoints).result("lease", "revoke", f"{lease:016x}").code == "ok"

    with client.lease() as lease:
        revoke(lease.id)
    # The shell owns a lease only under a lock, whose loss is then the only error.
    holder = connect(servers.endpoints)
    result = holder.campaign(key, inside=lambda: revoke(queue_of(client, key)[0].lease))
    assert result.code == "lock_lost"


def test_denial_names_the_user_the_permission_and_the_keys(
    connect: Interface, tmp_path: Path
) -> None:
    (tmp_path / "password").write_text("secret")
    with kvstore.Node(tmp_path / "data", root_password_file=tmp_path / "password") as node:
        root = Shell(node.address, user="root:secret")
        add = [*root.words, "user", "add", "app", "--prefix", "app/", "--password-stdin"]
        subprocess.run(add, env=root.environment, input=b"secret", check=True)
        result = connect(node.address, user="app:secret").delete_prefix("other/")
    assert result.code == "forbidden"
    assert re.search('"app" needs write permission for the prefix "other/"', result.message)
