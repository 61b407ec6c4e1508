"""Derives a blocking method and one for asyncio from each function that returns a native call."""

import functools
import inspect
import os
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

    def _enter(self) -> None:
        """Runs before a `with` block."""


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
        wait(self._close())

    def __enter__(self) -> Self:
        self._enter()
        return self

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
        await run(self._close())

    async def __aenter__(self) -> Self:
        self._enter()
        return self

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
        self._opened = await self
        return await self._opened.__aenter__()

    async def __aexit__(
        self, kind: object, pending: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._opened.__aexit__(kind, pending, traceback)
