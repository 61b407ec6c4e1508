"""Run several copies with KVSTORE_ENDPOINTS set. The elected one numbers invoices."""

import socket

import kvstore

client = kvstore.Client()
config = client.mirror("config/")
while True:
    try:
        with client.campaign("primary", socket.gethostname()) as lock:
            while not lock.wait_lost(float(config.snapshot().get("config/pause") or 1)):
                if "config/stop" in config.snapshot():
                    raise SystemExit
                print("invoice", client.add("invoices", 1), flush=True)
    except (kvstore.LockLost, kvstore.Unavailable, kvstore.OutcomeUnknown) as error:
        print(error, flush=True)
