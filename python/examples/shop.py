"""Run `gunicorn shop:app` in this folder, with KVSTORE_ENDPOINTS set."""

import logging
import os
import time
from wsgiref.types import StartResponse, WSGIEnvironment

import kvstore

client = kvstore.Client()
config = client.with_options(stale=True).mirror("config/")


def app(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    greeting = config.snapshot().get_text("config/greeting", "Hello")
    visit = client.add("visits")
    start_response("200 OK", [("Content-Type", "text/plain; charset=utf-8")])
    return [f"{greeting}, visitor {visit}\n".encode()]


def run_job() -> None:
    """Report once a second, from only one worker of all machines."""
    while True:
        try:
            with client.lock("reporter") as lock:
                while not lock.wait_lost(1):
                    report = kvstore.Op.put("report", f"{os.getpid()} {lock.token}")
                    client.txn(kvstore.Txn(when=[lock.condition], then=[report]))
        except kvstore.Error as error:
            logging.getLogger("shop").warning("the job has stopped: %s", error)
            time.sleep(1)
