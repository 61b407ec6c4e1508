#!/usr/bin/env python3
"""The experiments of docs/learning/tutorial.md, run against examples/echo.rs.

    echo_client.py burst | slow | split | flood | idle [PORT]
"""
import select, socket, sys, threading, time

KIB = b"x" * 1023 + b"\n"
# The server counts as stuck after this long, which outlasts the pauses of a busy machine.
STUCK_SECONDS = 2

def receive(server):
    """Returns the bytes that arrive until the server sends nothing for STUCK_SECONDS."""
    server.settimeout(STUCK_SECONDS)
    received = bytearray()
    try:
        while chunk := server.recv(1 << 16):
            received += chunk
    except socket.timeout:
        pass
    return bytes(received)

def send(server, data):
    """Sends until the server accepts nothing for STUCK_SECONDS, and returns the rest of `data`."""
    while data and select.select([], [server], [], STUCK_SECONDS)[1]:
        data = data[server.send(data, socket.MSG_DONTWAIT):]
    return data

def burst(server):
    """Sends 32 KiB in one write."""
    server.sendall(KIB * 32)
    print(f"sent 32 KiB, received {len(receive(server)) >> 10} KiB")

def slow(server):
    """Sends 16 MiB, and starts to read only once it can send no more."""
    rest = send(server, memoryview(KIB * 16384))
    threading.Thread(target=send, args=[server, rest], daemon=True).start()
    print(f"expected 16384 KiB, received {len(receive(server)) >> 10} KiB")

def split(server):
    """Sends four lines in pieces that ignore the line boundaries."""
    for piece in [b"hel", b"lo\nwor", b"ld\none\ntwo\n"]:
        server.sendall(piece)
        print(f"sent {piece!r:20} received {receive(server)!r}")

def flood(server):
    """Sends up to 200 MiB and never reads."""
    server.settimeout(STUCK_SECONDS)
    for mib in range(200):
        try:
            server.sendall(KIB * 1024)
        except socket.timeout:
            return print(f"blocked after {mib} MiB")
    print("sent 200 MiB without blocking")

def idle(server):
    """Sends nothing, and waits for the server to close the connection."""
    start = time.monotonic()
    server.settimeout(15)
    try:
        server.recv(1)
        print(f"closed after {time.monotonic() - start:.1f} s")
    except socket.timeout:
        print("still open after 15 s")

experiments = {run.__name__: run for run in [burst, slow, split, flood, idle]}
if len(sys.argv) < 2 or sys.argv[1] not in experiments:
    sys.exit(__doc__)
port = int(sys.argv[2]) if len(sys.argv) > 2 else 7007
experiments[sys.argv[1]](socket.create_connection(("127.0.0.1", port)))
