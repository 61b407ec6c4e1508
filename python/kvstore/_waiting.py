"""Waits for a native call: on a thread, under gevent or eventlet, or in asyncio."""

import asyncio
import contextlib
import importlib
import math
import os
import socket
import sys
import time
import weakref
from typing import Any, TypeVar

from ._errors import Error
from ._native import Call, Wakeups

T = TypeVar("T")

# How long a task or greenlet that never has to wait may keep its thread from other work.
TURN_SECONDS = 0.001


def green_library() -> str | None:
    """Return "gevent" or "eventlet" if that library has patched the sockets."""
    module = socket.socket.__module__
    return module.partition(".")[0] if module.startswith(("gevent", "eventlet")) else None


def _hub(library: str) -> Any:
    """Return this thread's hub, or None inside it, where a signal handler cannot yield."""
    hub = importlib.import_module("gevent" if library == "gevent" else "eventlet.hubs").get_hub()
    return None if sys.modules["greenlet"].getcurrent() is getattr(hub, "greenlet", hub) else hub


def wait(call: Call[T]) -> T:
    """Block until `call` ends. Where the sockets are patched, let the other greenlets run."""
    if (library := green_library()) and (hub := _hub(library)) is not None:
        return _wait_in_greenlet(call, library, hub)
    return call.wait()


def end_green_turn() -> float:
    """Let any other greenlets run, and return when the caller must do so again."""
    if (library := green_library()) and _hub(library) is not None:
        sys.modules[library].sleep(0)
    return time.monotonic() + TURN_SECONDS


class _GreenWaiters:
    """The pending calls of the greenlets of one thread. One more greenlet wakes them."""

    def __init__(self, library: str) -> None:
        load = importlib.import_module
        self.spawn = load(library).spawn
        if library == "gevent":
            self.event, self.wait_read = load("gevent.event").Event, load("gevent.socket").wait_read
        else:
            self.event, trampoline = (
                load("eventlet.green.threading").Event,
                load("eventlet.hubs").trampoline,
            )
            self.wait_read = lambda descriptor: trampoline(descriptor, read=True)
        self.wakeups = Wakeups()
        self.events: dict[int, Any] = {}
        self.is_reading = False

    def read(self) -> None:
        try:
            # In the child of a fork, this raises instead of taking the parent's wakeups.
            with contextlib.suppress(Error):
                while self.events:
                    self.wait_read(self.wakeups.fileno())
                    for token in self.wakeups.take():
                        if (event := self.events.pop(token, None)) is not None:
                            event.set()
        finally:
            self.is_reading = False
            for event in list(self.events.values()):
                event.set()


# Each thread has a hub, which schedules its greenlets.
_hubs: weakref.WeakKeyDictionary[object, _GreenWaiters] = weakref.WeakKeyDictionary()


def _wait_in_greenlet(call: Call[T], library: str, hub: object) -> T:
    waiters = _hubs.get(hub)
    if waiters is None:
        waiters = _hubs[hub] = _GreenWaiters(library)
    token = id(call)
    try:
        while (result := call.poll(waiters.wakeups, token)) is None:
            event = waiters.events[token] = waiters.event()
            if not waiters.is_reading:
                waiters.is_reading = True
                waiters.spawn(waiters.read)
            event.wait()
        return result[0]
    finally:
        waiters.events.pop(token, None)
        call.cancel()


class _Waiters:
    """The pending calls of one event loop of asyncio."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        # This reference keeps another loop from getting the same id.
        self.loop = loop
        self.wakeups = Wakeups()
        self.futures: dict[int, asyncio.Future[None]] = {}
        self.woken_at = 0.0
        loop.add_reader(self.wakeups.fileno(), self._wake)

    def _wake(self) -> None:
        self.woken_at = time.monotonic()
        for token in self.wakeups.take():
            future = self.futures.get(token)
            if future is not None and not future.done():
                future.set_result(None)


# An entry lives for as long as its loop is open, because only the loop's reader refers to it.
_loops: weakref.WeakValueDictionary[int, _Waiters] = weakref.WeakValueDictionary()


def pending_tasks() -> set[asyncio.Task[Any]]:
    """Return the tasks of the running event loop, and of each open one that has made a call."""
    loops = [waiters.loop for waiters in list(_loops.values())]
    with contextlib.suppress(RuntimeError):
        loops.append(asyncio.get_running_loop())
    return {task for loop in loops if not loop.is_closed() for task in asyncio.all_tasks(loop)}


async def run(call: Call[T]) -> T:
    """Await `call`. Cancelling the task drops its future."""
    loop = asyncio.get_running_loop()
    waiters = _loops.get(id(loop))
    if waiters is None:
        waiters = _loops[id(loop)] = _Waiters(loop)
    token = id(call)
    try:
        while (result := call.poll(waiters.wakeups, token)) is None:
            future = waiters.futures[token] = loop.create_future()
            await future
        return result[0]
    finally:
        waiters.futures.pop(token, None)
        call.cancel()


async def end_turn(since: float = math.inf) -> float:
    """Let the other tasks run, and return when the caller must do so again.

    It does not yield if the loop has already run after the time `since`.
    """
    waiters = _loops.get(id(asyncio.get_running_loop()))
    if waiters is None or waiters.woken_at <= since:
        await asyncio.sleep(0)
    return time.monotonic() + TURN_SECONDS


os.register_at_fork(after_in_child=_hubs.clear)
os.register_at_fork(after_in_child=_loops.clear)
