"""Checks etcd3gw against the gateway whose port is the argument. Run by python.rs."""

import sys

from etcd3gw.client import Etcd3Client

client = Etcd3Client("127.0.0.1", int(sys.argv[1]))

assert client.create("kv/a", "1") and not client.create("kv/a", "2")
client.put("kv/b", "2")
assert client.get("kv/a") == [b"1"] and client.get("kv/missing") == []
assert [value for value, _ in client.get_prefix("kv/", sort_order="descend")] == [b"2", b"1"]
assert client.replace("kv/a", "1", "3") and not client.replace("kv/a", "1", "4")
assert client.delete("kv/a") and not client.delete("kv/a")
assert client.delete_prefix("kv/")

assert client.status()["leader"] in [member["ID"] for member in client.members()]
assert len(client.members()) == 3

lease = client.lease(600)
client.put("watched/leased", "before", lease=lease)
# This client does not wait until its watch is created, so the watch needs an explicit start.
start = client.get("watched/leased", metadata=True)[0][1]["mod_revision"]
events, cancel = client.watch_prefix("watched/", start_revision=start)
assert next(events)["kv"]["value"] == b"before"
lock = client.lock("lock", ttl=600)
assert lock.acquire()

print("kill the leader")
input()

assert not client.lock("lock").acquire()
assert lock.is_acquired() and lock.release() and not lock.is_acquired()
assert lease.refresh() == 600
assert lease.keys() == [b"watched/leased"]
client.put("watched/plain", "after")
assert lease.revoke()
assert lease.ttl() == -1
for expected in [(None, b"watched/plain"), ("DELETE", b"watched/leased")]:
    event = next(events)
    assert (event.get("type"), event["kv"]["key"]) == expected, event
cancel()
