"""The exceptions. The native module creates them too, so none may define `__init__`."""

from ._native import Txn


class Error(Exception):
    """A call has failed. Unless this is OutcomeUnknown or ResultsLost, it has changed nothing."""

    code: str = ""
    """Names the cause, as `kv_client --json` does."""


class Unavailable(Error):
    """The cluster could not serve the call in time. Nothing has changed, so a retry is safe."""


class OutcomeUnknown(Error):
    """The write may have been applied, or may still be. A plain retry could apply it twice.

    To learn the result, repeat the same call on `client.with_options(write_id=error.write_id)`,
    from any process. After an `update`, call `txn(error.txn)` there instead, and start the update
    again only if that result is false. Without a `write_id`, read the data.
    """

    write_id: tuple[str, int] | None = None
    txn: Txn | None = None

    def __str__(self) -> str:
        if self.write_id is None:
            return super().__str__()
        call = "the same call" if self.txn is None else "txn(error.txn)"
        client = f"client.with_options(write_id={self.write_id!r})"
        return f"{super().__str__()}. To learn the result, make {call} on {client}"


class ResultsLost(Error):
    """The transaction was applied, but its results are lost. Do not repeat it."""

    succeeded: bool
    revision: int


class LockLost(Error):
    """The lock is no longer held, so another process may have it."""


class LockTimeout(Error, TimeoutError):
    """Another caller still had the lock after `wait`."""


class Compacted(Error):
    """The history no longer has that revision. Read the keys again, or use a mirror."""


BY_CODE: dict[str, type[Error]] = {
    "outcome_unknown": OutcomeUnknown,
    "results_lost": ResultsLost,
    "lock_lost": LockLost,
    "lock_timed_out": LockTimeout,
    "compacted": Compacted,
}


def create(code: str, message: str) -> Error:
    error = BY_CODE.get(code, Error)(message)
    error.code = code
    return error
