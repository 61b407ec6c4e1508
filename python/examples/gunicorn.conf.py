"""Starts the job in each worker, because no thread survives a fork."""

import threading


def post_worker_init(worker: object) -> None:
    from shop import config, run_job

    config.snapshot()  # With --preload, the first use makes the mirror catch up.
    threading.Thread(target=run_job, daemon=True).start()
