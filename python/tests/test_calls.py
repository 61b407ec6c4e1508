"""What each call does, in both clients."""

import asyncio
import inspect
import logging
import pickle
import queue
import subprocess
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from logging.handlers import QueueHandler
from pathlib import Path
from typing import assert_type

import pytest
from conftest import PATIENCE, Servers

import kvstore
from kvstore import Client, Compare, Op, Txn
from kvstore.testing import Cluster


def test_keys(client: Client, key: str) -> None:
    assert assert_type(client.get(key), bytes | None) is None
    revision = client.put(key, "blå")
    assert (client.get(key.encode()), client.get_text(key)) == ("blå".encode(), "blå")
    pair = client.get_pair(key)
    assert pair and (pair.mod_revision, pair.version, pair.lease) == (revision, 1, None)
    assert not client.cas(key, None, "1")
    assert client.cas(key, "blå", "1")
    assert client.add(key, 2) == 3
    assert client.update(key, lambda old: (old or b"") + b"0") == b"30"
    assert client.update(key, lambda old: None) is None
    assert (client.delete(key), client.delete(key)) == (True, False)


def test_wrong_arguments(client: Client) -> None:
    with pytest.raises(TypeError, match="str or bytes, not int"):
        client.put("key", 1)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="-1 is no duration"):
        client.lease(-1)
    with pytest.raises(kvstore.Error) as raised:
        client.put("", "")
    assert raised.value.code == "empty_key"
    with pytest.raises(kvstore.Error, match="KVSTORE_ENDPOINTS"):
        Client()
    client.close()
    with pytest.raises(kvstore.Error, match="closed"):
        client.get("key")


def test_scans(client: Client, key: str) -> None:
    # These values do not fit in one page.
    revisions = [client.put(f"{key}/{n}", bytes(500_000)) for n in range(5)]

    def numbers(pairs: kvstore.Stream[kvstore.KeyValue]) -> list[int]:
        return [int(pair.key[-1:]) for pair in pairs]

    assert numbers(client.scan(key)) == [0, 1, 2, 3, 4]
    assert numbers(client.scan(key, descending=True, limit=2)) == [4, 3]
    assert numbers(client.scan(f"{key}/1", end=f"{key}/3")) == [1, 2]
    assert numbers(client.scan(key, revision=revisions[0])) == [0]
    assert client.delete_prefix(key) == 5


def test_transactions(client: Client, key: str) -> None:
    txn = Txn(
        when=[Compare.version(key, "==", 0)], then=[Op.put(key, "7")], otherwise=[Op.get(key)]
    )
    first, second = client.txn(txn), client.txn(txn)
    assert first and first.results == [None]
    assert not second and second.results == [[client.get_pair(key)]]
    assert client.txn(Txn(when=[Compare.number(key, "<", 10)], then=[Op.delete(key)])).results == [
        1
    ]


def test_watch(client: Client, key: str) -> None:
    with client.watch(key, prefix=True, previous=True) as watch:
        assert watch.next(timeout=0) is None
        revision = client.put(f"{key}/a", "1")
        client.delete(f"{key}/a")
        put, [deleted] = next(watch), next(watch).events
        assert (put.revision, put.events[0].value) == (revision, b"1")
        assert repr(put) == f"Changes(revision={revision}, events={put.events})"
        assert deleted.value is None and deleted.previous and deleted.previous.value == b"1"
    assert list(watch) == []
    assert next(client.watch(f"{key}/a", start=revision)).revision == revision


def test_mirror(client: Client, key: str) -> None:
    with client.mirror(key) as mirror:
        before = mirror.snapshot()
        after = mirror.wait_for_revision(client.put(key, "1"))
        assert (len(before), list(after), after[key]) == (0, [key.encode()], b"1")
        assert dict(after) == dict(after.items()) == {key.encode(): b"1"}
        assert (after.get(key, 0), before.get(key, 0), before.get(key)) == (b"1", 0, None)
        assert mirror.wait_for_change(before, PATIENCE)
        assert mirror.wait_for_change(after, 0) is None


def test_lease(client: Client, key: str) -> None:
    with client.lease(timedelta(minutes=1)) as lease:
        client.put(key, "", lease=lease.id)
        assert not lease.wait_lost(0)
        assert client.get(key) == b""
    assert client.get(key) is None


def test_election(client: Client, key: str) -> None:
    leaders = client.observe(key)
    assert next(leaders) is None
    with client.campaign(key, "here") as lock:
        leader = next(leaders)
        assert leader and (leader.value, leader.create_revision) == (b"here", lock.token)
        assert client.leader(key) == leader
        assert client.try_lock(key) is None
        assert client.txn(Txn(when=[lock.condition], then=[Op.get(key)]))
    assert next(leaders) is None
    assert not client.txn(Txn(when=[lock.condition], then=[Op.get(key)]))


def test_threads_share_a_client(client: Client, key: str) -> None:
    with ThreadPoolExecutor(16) as pool:
        assert sorted(pool.map(client.add, [key] * 200)) == list(range(1, 201))


def test_asyncio(servers: Servers, key: str) -> None:
    async def main() -> None:
        async with kvstore.AsyncClient(servers.endpoints) as client, client.watch(key) as watch:
            sums = await asyncio.gather(*(client.add(key) for _ in range(200)))
            assert sorted(sums) == list(range(1, 201))
            assert (await anext(watch)).events[0].value == b"1"
            assert [pair.value async for pair in client.scan(key)] == [b"200"]
            async with client.lock(key) as lock:
                assert not assert_type(lock, kvstore.AsyncLock).is_lost
                assert await client.try_lock(key) is None
            await asyncio.gather(
                *(client.update(key, lambda old: b"1" + (old or b"")) for _ in "abc")
            )
            assert await client.get(key) == b"111200"
            mirror = await client.mirror(key)
            assert (await mirror.wait_for_revision(await client.put(key, "x")))[key] == b"x"

    asyncio.run(main())


def test_both_clients_have_the_same_documented_calls() -> None:
    def calls(cls: type) -> dict[str, list[str]]:
        members = [member for member in inspect.getmembers(cls) if member[0][0] != "_"]
        assert all(method.__doc__ for _, method in members)
        return {name: list(inspect.signature(method).parameters) for name, method in members}

    assert calls(Client) == calls(kvstore.AsyncClient)
    assert calls(Client)["put"] == ["self", "key", "value", "lease"]


def test_fixture_kills_the_leader(kvstore_cluster: Cluster) -> None:
    client = kvstore_cluster.client()
    client.put("colour", "blue")
    old = kvstore_cluster.leader()
    kvstore_cluster.kill(old)
    assert client.get("colour") == b"blue"
    assert kvstore_cluster.leader() != old
    with pytest.raises(kvstore.Error, match="is not running"):
        kvstore_cluster.kill(old)


# Each write must reach the leader within its timeout.
@pytest.mark.slow
def test_unknown_outcome_says_how_to_learn_the_result(kvstore_cluster: Cluster) -> None:
    client = kvstore_cluster.client()
    client.add("count")
    kvstore_cluster.lose_next_write_response()
    with pytest.raises(kvstore.OutcomeUnknown, match=r"with_options\(write_id=") as raised:
        client.with_options(timeout=10).add("count")
    kvstore_cluster.heal_clients()
    write_id = pickle.loads(pickle.dumps(raised.value)).write_id
    assert kvstore_cluster.client().with_options(write_id=write_id).add("count") == 2

    kvstore_cluster.lose_next_write_response()
    with pytest.raises(kvstore.OutcomeUnknown) as raised:
        client.with_options(timeout=10).update("count", lambda old: (old or b"") + b"!")
    kvstore_cluster.heal_clients()
    assert raised.value.txn
    assert client.with_options(write_id=raised.value.write_id).txn(raised.value.txn)
    assert client.get("count") == b"2!"


def test_tls_and_users_from_the_variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    create = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    extensions = "-addext basicConstraints=CA:false -addext subjectAltName=IP:127.0.0.1"
    for arguments in [
        "-subj /CN=ca -keyout ca.key -out ca.crt",
        f"-subj /CN=node -keyout node.key -out node.crt -CA ca.crt -CAkey ca.key {extensions}",
    ]:
        subprocess.run(f"{create} {arguments}".split(), check=True, capture_output=True)
    Path("password").write_text("open:sesame")
    tls = ("ca.crt", "node.crt", "node.key")
    with kvstore.Node("data", tls=tls, root_password_file="password") as node:
        node.client(user="root", password="open:sesame").put("colour", "blue")
        names = ["CACERT", "CERT", "KEY", "ENDPOINTS", "USER"]
        values = [*tls, node.address.rpartition(":")[2], "root:open:sesame"]
        for name, value in zip(names, values, strict=True):
            monkeypatch.setenv(f"KVSTORE_{name}", value)
        assert Client().get("colour") == b"blue"
        with pytest.raises(kvstore.Error) as raised:
            Client(user="root", password="wrong").get("colour")
        assert raised.value.code == "forbidden"
        monkeypatch.setenv("KVSTORE_CACERT", "")
        with pytest.raises(kvstore.Error, match="KVSTORE_CACERT is empty"):
            Client()


def test_node_logs_through_logging(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "kvstore")
    records: queue.Queue[logging.LogRecord] = queue.Queue()
    logging.getLogger("kvstore").addHandler(handler := QueueHandler(records))
    with kvstore.Node(tmp_path):
        while "elected leader" not in (record := records.get(timeout=PATIENCE)).getMessage():
            pass
    logging.getLogger("kvstore").removeHandler(handler)
    assert record.levelno == logging.INFO


def test_help_shows_the_results_of_calls(client: Client) -> None:
    assert inspect.signature(client.get).return_annotation == bytes | None
    assert inspect.signature(client.lock).return_annotation is kvstore.Lock
