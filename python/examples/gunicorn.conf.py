"""Starts the job in each worker, because no thread survives a fork."""

import threading


def post_worker_init(worker: object) -> None:
    from shop import run_job

    threading.Thread(target=run_job, daemon=True).start()
