"""Derives a blocking method and one for asyncio from each function that returns a native call."""

import functools
import inspect
import os
import threading
import weakref
from collections.abc import Callable, Coroutine, Generator
from datetime import timedelta
from types import TracebackType
from typing import (
    Any,
    Concatenate,
    Generic,
    ParamSpec,
    Self,
    TypeAlias,
    TypeVar,
    cast,
    get_args,
    overload,
)

from ._errors import Error
from ._native import Call
from ._waiting import run, wait

Data: TypeAlias = str | bytes
Duration: TypeAlias = float | timedelta
Path: TypeAlias = str | os.PathLike[str]

P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])
B = TypeVar("B", bound="Blocking")
A = TypeVar("A", bound="Async")


class operation(Generic[P, T]):
    """Decorates a method. Subclasses of Blocking wait for its call, and those of Async await it."""

    def __init__(self, begin: Callable[Concatenate[Any, P], Call[T]]) -> None:
        self.begin: Callable[..., Call[T]] = begin

    @overload
    def __get__(self, instance: "Blocking", owner: object) -> Callable[P, T]: ...
    @overload
    def __get__(self, instance: "Async", owner: object) -> Callable[P, Coroutine[Any, Any, T]]: ...
    def __get__(self, instance: object, owner: object) -> Any:
        return self

    def blocking(self) -> Callable[..., Any]:
        begin = self.begin
        return lambda *args, **kwargs: wait(begin(*args, **kwargs))

    def awaitable(self) -> Callable[..., Any]:
        async def method(*args: Any, **kwargs: Any) -> T:
            return await run(self.begin(*args, **kwargs))

        return method


class opener(Generic[P, B, A]):
    """An operation whose result is wrapped in one of two classes, and must be closed."""

    def __init__(
        self,
        blocking: type[B],
        awaitable: type[A],
        begin: Callable[Concatenate[Any, P], Call[Any]],
    ) -> None:
        self.begin: Callable[..., Call[Any]] = begin
        self.classes = blocking, awaitable

    @overload
    def __get__(self, instance: "Blocking", owner: object) -> Callable[P, B]: ...
    @overload
    def __get__(self, instance: "Async", owner: object) -> Callable[P, "Opening[A]"]: ...
    def __get__(self, instance: object, owner: object) -> Any:
        return self

    def blocking(self) -> Callable[..., Any]:
        return lambda *args, **kwargs: self.classes[0]._opener()(wait(self.begin(*args, **kwargs)))

    def awaitable(self) -> Callable[..., Any]:
        return lambda *args, **kwargs: Opening(
            self.begin(*args, **kwargs), self.classes[1]._opener()
        )


class opens(Generic[B, A]):
    """Decorates a method as an `opener`."""

    def __init__(self, blocking: type[B], awaitable: type[A]) -> None:
        self.classes = blocking, awaitable

    def __call__(self, begin: Callable[Concatenate[Any, P], Call[Any]]) -> opener[P, B, A]:
        return opener(*self.classes, begin)


def _derive_methods(cls: type, *, is_blocking: bool) -> None:
    for name, member in inspect.getmembers_static(cls):
        if isinstance(member, operation | opener):
            method = member.blocking() if is_blocking else member.awaitable()
            method = functools.wraps(member.begin)(method)
            # `help` must show what the caller gets, and not the call that yields it.
            signature = inspect.signature(member.begin)
            if isinstance(member, opener):
                result = member.classes[0 if is_blocking else 1]
            else:
                [result] = get_args(signature.return_annotation)
            vars(method)["__signature__"] = signature.replace(return_annotation=result)
            setattr(cls, name, method)


# The `__exit__` that each thread has looked up last, with the id of its object.
_latest = threading.local()


class _TrackedExit:
    """An `__exit__` or `__aexit__` that is a new object for each `with` statement.

    A statement looks that object up just before it enters, and drops it when it ends. That reveals
    the end even if a signal handler raises before the method's first line, where no `try` helps.
    """

    def __init__(self, method: Callable[..., Any]) -> None:
        self.method, self.is_async = method, inspect.iscoroutinefunction(method)

    def __get__(self, instance: object, owner: object = None) -> Callable[..., Any]:
        if instance is None:
            return self.method
        # The interpreter would drop a bound method before the call, and not after it.
        bound = functools.partial(self.method, instance)

        async def awaitable(*args: Any, **kwargs: Any) -> None:
            # A coroutine keeps its function alive.
            await bound(*args, **kwargs)

        exit = awaitable if self.is_async else bound
        _latest.exit = id(instance), weakref.ref(exit)
        return exit


def _tracked(method: F) -> F:
    return cast(F, _TrackedExit(method))


def _statement(manager: object) -> weakref.ref[Any] | None:
    """Return a reference that dies with the statement that is entering `manager`, if one is."""
    owner, exit = vars(_latest).pop("exit", (None, None))
    return exit if owner == id(manager) else None


class Closable:
    """What the blocking and the asynchronous context managers have in common."""

    _native: Any

    @classmethod
    def _opener(cls) -> Callable[[Any], Self]:
        """Return the function that will wrap the native object for which a caller is asking."""
        return cls

    def _close(self) -> Call[None]:
        call: Call[None] = self._native.close()
        return call

    def _note_failed_close(self, failure: Error) -> None:
        """Runs before `close` raises `failure`."""

    def _enter(self, statement: weakref.ref[Any] | None) -> None:
        """Runs before a block. A direct call of `__enter__`, as by ExitStack, has no statement."""

    def _abort_entry(self) -> None:
        """Runs if entering has raised, as a signal handler can at any line."""


def _report(failure: Error, pending: BaseException | None) -> None:
    """Raise the failure to close an object, unless that would hide the block's own exception."""
    if pending is None:
        raise failure
    pending.add_note(f"Leaving the block failed too: {failure}")


class Blocking(Closable):
    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        _derive_methods(cls, is_blocking=True)

    def close(self) -> None:
        """Do what leaving a `with` block does. A second call does nothing."""
        call = self._close()
        try:
            wait(call)
        except Error as failure:
            self._note_failed_close(failure)
            raise

    def __enter__(self) -> Self:
        try:
            self._enter(_statement(self))
        except BaseException:
            self._abort_entry()
            raise
        return self

    @_tracked
    def __exit__(
        self, kind: object, pending: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            self.close()
        except Error as failure:
            _report(failure, pending)
        except BaseException:
            # A signal handler may have raised before the object was closed.
            self._close().cancel()
            raise


class Async(Closable):
    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        _derive_methods(cls, is_blocking=False)

    async def close(self) -> None:
        """Do what leaving an `async with` block does. A second call does nothing."""
        call = self._close()
        try:
            await run(call)
        except Error as failure:
            self._note_failed_close(failure)
            raise

    async def __aenter__(self) -> Self:
        try:
            self._enter(_statement(self))
        except BaseException:
            self._abort_entry()
            raise
        return self

    @_tracked
    async def __aexit__(
        self, kind: object, pending: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await self.close()
        except Error as failure:
            _report(failure, pending)


class Opening(Coroutine[Any, Any, A]):
    """A coroutine that opens an object. It can also be used directly in `async with`."""

    def __init__(self, call: Call[Any], wrap: Callable[[Any], A]) -> None:
        async def open() -> A:
            return wrap(await run(call))

        self._coroutine = open()

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._coroutine.throw(*exception)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, A]:
        return self._coroutine.__await__()

    async def __aenter__(self) -> A:
        statement = _statement(self)
        opened = self._opened = await self._coroutine
        try:
            opened._enter(statement)
        except BaseException:
            opened._abort_entry()
            raise
        return opened

    @_tracked
    async def __aexit__(
        self, kind: object, pending: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await self._opened.close()
        except Error as failure:
            _report(failure, pending)
