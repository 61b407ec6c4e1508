#!/usr/bin/env python3
"""An example client for the protocol in docs/reference/protocol.md, using only the standard library.

    client.py HOST:PORT[,...] put KEY VALUE | get KEY | delete KEY | cas KEY OLD NEW | scan [PREFIX] | load SECONDS
                              | claim KEY VALUE SECONDS | watch PREFIX [FROM]

`claim` creates KEY if it is absent, and keeps it alive with a lease for SECONDS. `watch` prints changes until it is interrupted.
`load` writes numbered keys for SECONDS, then checks that none was lost. Kill the leader while it runs to test failover.

KVSTORE_CACERT turns TLS on, and KVSTORE_CERT and KVSTORE_KEY give the client a certificate. If authentication is on, set
KVSTORE_USER to NAME:PASSWORD, or to just the common name in that certificate.
"""
import collections, itertools, os, random, socket, ssl, struct, sys, time

PROTOCOL_VERSION = 1
CLIENT_HELLO, SERVER_HELLO, REQUEST, RESPONSE = 2, 3, 6, 7
ERROR, NOT_LEADER, NO_LEADER, BUSY, REUSED, EXPIRED, LOST, STORE = 8, 1, 2, 3, 6, 7, 9, 16
WATCH_CREATED, EVENTS = 19, 20
NONE = b"\x00"
STORE_ERRORS = {1: "compacted", 2: "future revision", 3: "lease not found", 4: "lease exists", 5: "key not found", 6: "empty key",
                7: "duplicate key", 8: "too many operations", 9: "too deep", 10: "TTL out of range"}
AUTH, NO_USER, INVALID_TOKEN = 19, "authentication is on, and the request names no user", "invalid token"
AUTH_ERRORS = {1: NO_USER, 2: INVALID_TOKEN, 3: "permission denied", 4: "the user name or the password is wrong"}

Pair = collections.namedtuple("Pair", "key value create_revision mod_revision version lease")

class NotApplied(Exception): """The request failed and had no effect."""
class Unknown(Exception): """The write may have been applied. Only a retry with the same client id and sequence number can tell."""

def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF

def frame(kind, payload):
    head = b"KV\x01" + struct.pack("<BI", kind, len(payload))
    return head + struct.pack("<I", crc32c(head + payload)) + payload

def new_client_id(cluster_time):
    return struct.pack("<BQQ", 0, cluster_time, random.getrandbits(64))

def blob(data):
    return struct.pack("<I", len(data)) + data

def single(key):
    return blob(key) + b"\x00"

def prefixed(prefix, start=None):
    """Encodes the range of the keys that have `prefix`, from `start` on."""
    stem = prefix.rstrip(b"\xff")
    return blob(start or prefix) + (b"\x01" + blob(stem[:-1] + bytes([stem[-1] + 1])) if stem else b"\x02")

def listed(items):
    return struct.pack("<I", len(items)) + b"".join(items)

def range_of(keys, revision=0):
    return blob(keys + struct.pack("<Q", revision) + bytes(44))  # no limit, with values, by ascending key, no revision bounds

# The compares and operations of a transaction.
def version_is(key, version): return blob(single(key) + struct.pack("<BBQ", 0, 1, version))
def get_op(key): return b"\x01" + range_of(single(key))
def put_op(key, value, lease=0): return b"\x02" + blob(blob(key) + b"\x01" + blob(value) + struct.pack("<BqB", 1, lease, 0))
def delete_op(key): return b"\x03" + blob(single(key) + b"\x00")

class Fields:
    """Decodes the fields of a payload in order."""
    def __init__(self, data): self.data = data
    def take(self, count):
        taken, self.data = self.data[:count], self.data[count:]
        assert len(taken) == count, "truncated payload"
        return taken
    def u8(self): return self.take(1)[0]
    def u32(self): return struct.unpack("<I", self.take(4))[0]
    def u64(self): return struct.unpack("<Q", self.take(8))[0]
    def blob(self): return self.take(self.u32())
    def option(self, read): return read() if self.u8() else None
    def list(self, read): return [read() for _ in range(self.u32())]
    def member(self): return self.u64(), self.blob().decode()
    def i64(self): return struct.unpack("<q", self.take(8))[0]
    def pair(self): return Pair(self.blob(), self.blob(), self.u64(), self.u64(), self.u64(), self.i64())
    def event(self): return ("put", "delete")[self.u8()], self.pair(), self.option(self.pair)
    def range_result(self): return self.list(self.pair), self.u8(), self.u64()
    def txn_result(self): return bool(self.u8()), self.list(self.op_result)
    def op_result(self):
        return {1: self.range_result, 2: lambda: self.option(self.pair),
                3: lambda: (self.u64(), self.list(self.pair)), 4: self.txn_result}[self.u8()]()
    def store_error(self):
        code = self.u8()
        if code == AUTH:
            code = self.u8()
            return AUTH_ERRORS.get(code, f"authentication error {code}")
        return STORE_ERRORS.get(code, f"store error {code}")
    def header(self):
        self.request, self.revision, self.index, self.term = (self.u64() for _ in range(4))
        return self

class Connection:
    """A connection to one node. The constructor performs the handshake."""
    def __init__(self, address, timeout, tls):
        host, port = address.rsplit(":", 1)
        self.socket = socket.create_connection((host.strip("[]"), int(port)), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname=host.strip("[]"))
        self.socket.sendall(frame(CLIENT_HELLO, struct.pack("<I", PROTOCOL_VERSION)))
        hello = self.read(SERVER_HELLO, timeout)
        self.cluster = hello.option(lambda: hello.take(16))
        self.node, self.cluster_time, _, _, self.term = (hello.u64() for _ in range(5))
        self.leader, self.members = hello.option(hello.u64), dict(hello.list(hello.member))
        _cluster_version, version = hello.u32(), hello.u32()
        if version != PROTOCOL_VERSION:
            raise RuntimeError(f"{address} has protocol version {version}, not {PROTOCOL_VERSION}")

    def read(self, wanted, timeout):
        self.socket.settimeout(timeout)
        head = self.exactly(12)
        magic, kind, length, checksum = struct.unpack("<3sBII", head)
        assert magic == b"KV\x01" and length <= 20_983_808, "invalid frame header"
        payload = self.exactly(length)
        assert checksum == crc32c(head[:8] + payload) and kind == wanted, f"corrupt or unexpected frame of kind {kind}: {payload[:200]}"
        return Fields(payload)

    def exactly(self, count):
        data = b""
        while len(data) < count:
            part = self.socket.recv(count - len(data))
            if not part:
                raise ConnectionError("the node closed the connection")
            data += part
        return data

class Client:
    def __init__(self, addresses, timeout=5.0, tls=None, user=None):
        self.tls, self.user, self.proof = tls, user, None
        self.addresses, self.timeout, self.connections = list(addresses), timeout, {}
        self.leader, self.leader_term = None, 0  # self.leader is an address
        self.client_id, self.sequence, self.request_id = None, 0, 0
        self.cluster = None  # the first cluster id seen, and the address that reported it

    def put(self, key, value): return self.write(b"\x01" + blob(key) + blob(value))
    def delete(self, key): return self.write(b"\x02" + blob(key))
    def cas(self, key, old, new): return self.write(b"\x03" + blob(key) + b"\x01" + blob(old) + blob(new))
    def get(self, key):
        response = self.call(lambda _: b"\x02" + blob(key) + NONE, write=False)
        return response.option(response.blob)

    def options(self, unresponsive=NONE):
        """Encodes the options of a request: the leader that did not respond, and the user."""
        return blob(unresponsive + (b"\x01" + self.proof + b"\x00" if self.proof else b""))

    def identify(self, error):
        """Gets a new proof of the user if `error` asks for one. Returns whether the request should be retried."""
        if error not in (NO_USER, INVALID_TOKEN) or not self.user:
            return False
        name, has_password, password = self.user.encode().partition(b":")
        if has_password:
            self.proof, token = None, os.urandom(16)
            self.call(lambda _: b"\x23" + blob(name) + blob(password) + blob(token) + bytes(16), write=True, hedge=2.0)
        self.proof = b"\x01" + blob(token) if has_password else b"\x02" + blob(name)
        return True

    def scan(self, prefix=b""):
        """Yields the pairs that have `prefix`. Every page is read at the revision of the first."""
        start, revision, more = prefix, 0, True
        while more:
            response = self.call(lambda _: b"\x0c" + range_of(prefixed(prefix, start), revision) + NONE, write=False)
            pairs, more, _count = response.range_result()
            yield from pairs
            start, revision = pairs and pairs[-1].key + b"\x00", revision or response.revision

    def txn(self, compares, then, otherwise=()):
        """Returns whether `then` ran, and the results of the branch, or None if they are lost."""
        return self.write(b"\x05" + listed(compares) + listed(then) + listed(otherwise))[1]

    def grant(self, ttl_ms): return self.write(struct.pack("<BqQ", 6, 0, ttl_ms))[1]
    def revoke(self, lease): return self.write(struct.pack("<Bq", 7, lease))
    def renew(self, lease): return self.call(lambda _: struct.pack("<Bq", 15, lease), write=True).u64()

    def watch(self, prefix, start=0):
        """Yields the events from revision `start` on, or from now on. Resumes on another node after any failure."""
        self.watch_from, self.watch_resumed = start, False
        for turn in itertools.count():
            address = self.addresses[turn % len(self.addresses)]
            try:
                yield from self.watch_on(self.connect(address, 0.3), prefix)
            except (OSError, AssertionError):
                time.sleep(0.02)
            finally:
                self.connections.pop(address, None)  # Closing the connection cancels the watch.

    def watch_on(self, connection, prefix):
        def send(body):
            self.request_id += 1
            connection.socket.sendall(frame(REQUEST, struct.pack("<QI", self.request_id, 1000) + self.options() + body))
            return self.request_id
        options = struct.pack("<QBIB", self.watch_from, 0, 1 << 20, self.watch_resumed)
        watch, held, created = send(b"\x12" + prefixed(prefix) + options), [], False
        while True:
            response = connection.read(RESPONSE, 1.0).header()  # A healthy node reports progress every 100 ms.
            if response.request != watch and not (response.request == 0 and created):
                continue
            kind = response.u8()
            if kind == ERROR:
                code = response.u8()
                assert code == STORE, "this node cannot serve the watch"
                error = response.store_error()
                assert not self.identify(error), "resume the watch as the user"
                raise NotApplied(error)
            if kind == WATCH_CREATED:
                self.watch_from, self.watch_resumed, created = self.watch_from or response.revision + 1, True, True
                continue
            if kind == EVENTS:
                events = response.list(response.event)
                send(struct.pack("<BQI", 19, watch, sum(64 + len(pair.key) + len(pair.value) for _, pair, _ in events)))
                held += events
            complete = response.u64()
            yield from (event for event in held if event[1].mod_revision <= complete)
            held = [event for event in held if event[1].mod_revision > complete]
            self.watch_from = max(self.watch_from, complete + 1)

    def write(self, operation):
        """Sends a write and waits for its result. After an unknown outcome, later writes use a new client id."""
        self.sequence += 1
        def body(connection):
            if self.client_id is None:
                self.client_id = new_client_id(connection.cluster_time)
            return b"\x01" + self.client_id + struct.pack("<QQ", self.sequence, self.sequence) + operation
        try:
            response = self.call(body, write=True)
        except Unknown:
            self.client_id, self.sequence = None, 0
            raise
        outcome = response.u8()
        if outcome == 6:
            raise NotApplied(response.store_error())
        detail = {2: lambda: response.option(response.blob), 3: response.txn_result, 4: lambda: (bool(response.u8()), None), 5: response.i64}
        return ("done", "not found", "mismatch", "txn", "results lost", "granted")[outcome], detail.get(outcome, lambda: None)()

    def call(self, body, write, hedge=0.0):
        """Tries each node in turn until one returns a result or the deadline passes. Writes go to the leader first.
        A slow request passes in `hedge` how many seconds to wait for each node."""
        deadline, in_doubt, turn, unresponsive = time.monotonic() + self.timeout, False, 0, NONE
        while (left := deadline - time.monotonic()) > 0:
            to_leader = write and self.leader is not None
            address, sent = self.leader if to_leader else self.addresses[turn % len(self.addresses)], False
            turn += not to_leader
            try:
                connection = self.connect(address, min(left, 0.3))
                self.request_id += 1
                request = struct.pack("<QI", self.request_id, int(left * 1000)) + self.options(unresponsive) + body(connection)
                sent = write
                connection.socket.sendall(frame(REQUEST, request))
                response = self.read_response(connection, min(left, hedge or (0.1 if to_leader else 0.25)))
            except (OSError, AssertionError):  # The node is down or unresponsive: try the next one.
                in_doubt |= sent
                self.connections.pop(address, None)
                if to_leader:
                    self.leader, unresponsive = None, self.report_unresponsive(address)
                continue
            if response.u8() != ERROR:
                self.leader = address if write else self.leader
                return response
            code = response.u8()
            in_doubt |= code == LOST
            if code in (NOT_LEADER, NO_LEADER, BUSY, LOST):
                self.leader = None if to_leader and code != BUSY else self.leader
                if code == NOT_LEADER:
                    term, leader = response.u64(), response.option(response.member)
                    self.update_leader(term, leader[1] if leader else None)
                if code == BUSY or self.leader is None and turn % len(self.addresses) == 0:
                    time.sleep(random.uniform(0.01, 0.02))
            elif code == EXPIRED:
                cluster_time, unused = response.u64(), response.u8()
                if in_doubt and not unused:
                    raise Unknown("the session expired before the write was confirmed")
                self.client_id, self.sequence, in_doubt = new_client_id(cluster_time), 1, False
            else:
                error = response.store_error() if code == STORE else f"request failed with error code {code}"
                if not self.identify(error):
                    raise (Unknown if in_doubt and code != REUSED else NotApplied)(error)
        raise (Unknown if in_doubt else NotApplied)("no response before the deadline")

    def read_response(self, connection, timeout):
        while True:
            fields = connection.read(RESPONSE, timeout).header()
            if fields.request == self.request_id:
                return fields

    def connect(self, address, timeout):
        if address not in self.connections:
            connection = Connection(address, timeout, self.tls)
            self.check_cluster(address, connection)
            self.connections[address] = connection
            self.addresses += [known for known in connection.members.values() if known not in self.addresses + [""]]
            self.update_leader(connection.term, connection.members.get(connection.leader))
        return self.connections[address]

    def check_cluster(self, address, connection):
        """Exits if two nodes report different cluster ids. The first check also probes addresses missing from the member list."""
        if connection.cluster and self.cluster is None:
            self.cluster = connection.cluster, address
            for other in set(self.addresses) - {address, *connection.members.values()}:
                try:
                    self.check_cluster(other, Connection(other, 0.25, self.tls))
                except (OSError, AssertionError):
                    pass
        elif connection.cluster and connection.cluster != self.cluster[0]:
            sys.exit(f"{self.cluster[1]} and {address} belong to different clusters")

    def update_leader(self, term, address):
        """Accepts a leader only from a newer term, so that two nodes cannot redirect the client to each other forever."""
        if address and term > self.leader_term:
            self.leader, self.leader_term = address, term

    def report_unresponsive(self, address):
        """Returns the option that asks a node not to redirect the client to the leader at `address`."""
        members = [member for connection in self.connections.values() for member in connection.members.items()]
        nodes = [node for node, known in members if known == address]
        return b"\x01" + struct.pack("<QQ?", nodes[0], self.leader_term, False) if nodes else NONE

def load(client, seconds):
    count, slowest, end = 0, 0.0, time.monotonic() + float(seconds)
    while (began := time.monotonic()) < end:
        client.put(b"load-%08d" % count, b"%d" % count)
        count, slowest = count + 1, max(slowest, time.monotonic() - began)
    pairs = {pair.key: pair.value for pair in client.scan(b"load-")}
    assert all(pairs.get(b"load-%08d" % n) == b"%d" % n for n in range(count)), "a write was lost"
    return f"{count} puts acknowledged, none lost; the slowest took {slowest * 1000:.0f} ms"

def claim(client, key, value, seconds):
    lease = client.grant(2000)
    try:
        succeeded, results = client.txn([version_is(key, 0)], [put_op(key, value, lease)], [get_op(key)])
        if not succeeded:
            return f"already claimed: {results}"
        end = time.monotonic() + float(seconds)
        while (left := end - time.monotonic()) > 0:
            time.sleep(min(left, 0.6))
            client.renew(lease)
        return "claimed and released"
    finally:
        client.revoke(lease)

def printable(data):
    """Returns `data` as text, escaped if it contains unprintable characters such as newlines."""
    text = data.decode(errors="surrogateescape")
    return text if text.isprintable() else repr(data)

def main(addresses, command, *words):
    tls = None
    if ca := os.environ.get("KVSTORE_CACERT"):
        tls = ssl.create_default_context(cafile=ca)
        if cert := os.environ.get("KVSTORE_CERT"):
            tls.load_cert_chain(cert, os.environ.get("KVSTORE_KEY"))
    client = Client(addresses.split(","), tls=tls, user=os.environ.get("KVSTORE_USER"))
    words = [word.encode() for word in words]
    if command == "scan":
        for pair in client.scan(*words):
            print(printable(pair.key), printable(pair.value), sep="\t")
    elif command == "watch":
        for kind, pair, _ in client.watch(words[0], *map(int, words[1:])):
            print(pair.mod_revision, kind, printable(pair.key), printable(pair.value), sep="\t", flush=True)
    elif command in ("load", "claim"):
        print({"load": load, "claim": claim}[command](client, *words))
    else:
        print(getattr(client, command)(*words))

if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    try:
        main(*sys.argv[1:])
    except (NotApplied, Unknown) as error:
        sys.exit(f"{type(error).__name__}: {error}")
