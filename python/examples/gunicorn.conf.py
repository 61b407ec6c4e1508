"""Registers the master, which outlasts reloads, and starts the job in each worker."""

import socket
import threading

import kvstore


def when_ready(server: object) -> None:
    host = socket.gethostname()
    kvstore.Client().register(f"services/shop/{host}", f"{host}:8000")


def post_worker_init(worker: object) -> None:
    from shop import config, run_job

    config.snapshot()  # With --preload, the first use makes the mirror catch up.
    threading.Thread(target=run_job, daemon=True).start()
