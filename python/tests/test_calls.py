"""What each call does, in both clients."""

import asyncio
import copy
import inspect
import logging
import pickle
import queue
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from logging.handlers import QueueHandler
from pathlib import Path
from typing import Any, assert_type

import pytest
from conftest import PATIENCE, ROOT, Servers, wait_until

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
        assert (after.get_text(key), before.get_text(key, "none")) == ("1", "none")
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


@pytest.mark.parametrize("kind", ["watch", "next", "scan"])
def test_backlog_lets_other_tasks_run(
    servers: Servers, client: Client, key: str, kind: str
) -> None:
    first, *_ = [client.put(f"{key}/{n}", "") for n in range(20)]

    async def main() -> None:
        client = kvstore.AsyncClient(servers.endpoints)
        watch, scan = await client.watch(key, prefix=True, start=first), client.scan(key)
        read: Any = {"watch": watch.__anext__, "next": watch.next, "scan": scan.__anext__}[kind]
        await read()
        for _ in range(19):
            other = asyncio.get_running_loop().create_future()
            other.get_loop().call_soon(other.set_result, None)
            time.sleep(0.002)  # noqa: ASYNC251
            await read()
            assert other.done()

    asyncio.run(main())


def test_stream_that_has_failed_never_ends_in_silence(client: Client, key: str) -> None:
    scan = client.scan(key, revision=2**60)
    for _ in range(2):
        with pytest.raises(kvstore.Error, match="in the future"):
            next(scan)


def test_results_and_exceptions_can_be_pickled_and_copied(client: Client, key: str) -> None:
    def copies(original: object) -> list[Any]:
        return [pickle.loads(pickle.dumps(original)), copy.copy(original), copy.deepcopy(original)]

    client.put(key, "old")
    watch, mirror = client.watch(key, previous=True), client.mirror(key)
    condition, put = Compare.value(key, "!=", ""), Op.put(key, "new")
    txn = Txn(when=[condition], then=[put, Op.txn(Txn(then=[Op.get(key)])), Op.delete(f"{key}!")])
    result = client.txn(txn)
    for original in result, client.get_pair(key), next(watch):
        assert copies(original) == [original] * 3
    snapshot = mirror.wait_for_revision(result.revision)
    for it in copies(snapshot):
        assert (it.revision, it.pairs()) == (snapshot.revision, snapshot.pairs())
    for when, then in zip(copies(condition), copies(put), strict=True):
        assert client.txn(Txn(when=[when], then=[then])).results == [None]

    unknown = kvstore.OutcomeUnknown("outcome unknown")
    unknown.write_id, unknown.txn = ("name", 1), txn
    with client.lock(key), pytest.raises(kvstore.LockTimeout) as raised:
        client.lock(key, wait=0)
    for error in unknown, raised.value:
        for it in copies(error):
            assert (type(it), str(it), it.code) == (type(error), str(error), error.code)
    assert all(len(client.txn(it.txn).results) == 3 for it in copies(unknown))


def test_memory_budget_sets_the_quota(tmp_path: Path) -> None:
    with kvstore.Node(tmp_path, memory_budget=2**30) as node:
        wait_until(
            lambda: re.search(rf"quota_bytes\S* {288 * 2**20}$", node.metrics(), re.MULTILINE)
        )


def test_messages_name_arguments_that_a_node_has(tmp_path: Path) -> None:
    with pytest.raises(kvstore.Error, match="`join=True` needs `members`"):
        kvstore.Node(tmp_path, join=True)
    terms = dict(
        re.findall(r'"`(with_\w+)`", "`(\w+)', (ROOT / "python/src/errors.rs").read_text())
    )
    assert set(terms.values()) <= set(inspect.signature(kvstore.Node).parameters)
    code = "".join(re.sub(r"//.*", "", path.read_text()) for path in ROOT.glob("src/**/*.rs"))
    # Python can neither restore a backup nor set the number of connections.
    only_rust = {"with_max_connections", "with_revision", "with_up_to_damage"}
    assert set(re.findall(r"`(with_\w+)`", code)) == terms.keys() | only_rust


def test_both_clients_have_the_same_documented_calls() -> None:
    def calls(cls: type) -> dict[str, list[str]]:
        members = [member for member in inspect.getmembers(cls) if member[0][0] != "_"]
        assert all(method.__doc__ for _, method in members)
        return {name: list(inspect.signature(method).parameters) for name, method in members}

    assert calls(Client) == calls(kvstore.AsyncClient)
    assert calls(Client)["put"] == ["self", "key", "value", "ttl", "lease"]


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
        inherit = "c = kvstore.Client(); os.environ.clear(); os.fork() and os._exit(os.wait()[1])"
        code = f"import kvstore, os; {inherit}; print(c.get_text('colour'))"
        assert subprocess.check_output([sys.executable, "-c", code], text=True) == "blue\n"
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
