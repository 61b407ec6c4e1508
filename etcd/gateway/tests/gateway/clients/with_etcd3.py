"""Checks python-etcd3 against the gateway whose port and CA file are the arguments. Run by python.rs."""

import sys

import etcd3

client = etcd3.client("127.0.0.1", int(sys.argv[1]), ca_cert=sys.argv[2], user="python", password="python-secret")

first = client.put("kv/a", "1").header.revision
client.put("kv/b", b"\x00\xff")
assert client.get("kv/missing") == (None, None)
assert [value for value, _ in client.get_prefix("kv/", sort_order="descend")] == [b"\x00\xff", b"1"]
assert client.replace("kv/a", "1", "2") and not client.replace("kv/a", "1", "3")
assert not client.put_if_not_exists("kv/a", "4")
succeeded, responses = client.transaction(
    compare=[client.transactions.version("kv/a") == 2],
    success=[client.transactions.get("kv/a")],
    failure=[],
)
assert succeeded and responses[0][0][0] == b"2", responses
deleted = client.delete_prefix("kv/")
assert deleted.deleted == 2

client.compact(deleted.header.revision)
try:
    next(client.watch("kv/a", start_revision=first)[0])
    raise AssertionError("watched a compacted revision")
except etcd3.exceptions.RevisionCompactedError as error:
    assert error.compacted_revision == deleted.header.revision

assert client.status().leader.id in [member.id for member in client.members]
assert len(list(client.members)) == 3
assert list(client.list_alarms()) == []

events, cancel = client.watch_prefix("watched/")
lease = client.lease(600)
client.put("watched/leased", "before", lease=lease)
lock = client.lock("lock", ttl=600)
assert lock.acquire()

print("kill the leader")
input()

assert lock.is_acquired() and lock.release() and not lock.is_acquired()
assert lease.refresh()[0].TTL == 600
assert list(lease.keys) == [b"watched/leased"]
client.put("watched/plain", "after")
lease.revoke()
assert lease.remaining_ttl == -1
for expected in [
    (etcd3.events.PutEvent, b"watched/leased", b"before"),
    (etcd3.events.PutEvent, b"watched/plain", b"after"),
    (etcd3.events.DeleteEvent, b"watched/leased", b""),
]:
    event = next(events)
    assert (type(event), event.key, event.value) == expected, event
cancel()
