"""The error tree of the recipes: everything they raise on purpose is a :class:`RecipeError`.

Two branches. :class:`ClientError` is what a call to the servers ended with; it keeps the gRPC code and the server's own
text. The others are facts about a recipe: a session that is gone, a lock that is not held, a configuration that was
refused. A message says what happened and what the caller can do.

Mistakes in the program (a wrong argument, an object used twice) are ``ValueError``, ``TypeError`` and ``RuntimeError``
as everywhere in Python, not part of this tree.
"""

from __future__ import annotations

from kvserver.errors import SEE_TROUBLESHOOTING, Code, ProtocolError

COMPACTED_TEXT = "etcdserver: mvcc: required revision has been compacted"
"""The server's text for a read or a watch below the compacted revision."""

LEASE_NOT_FOUND_TEXT = "etcdserver: requested lease not found"
"""The server's text for a lease that expired, was revoked or never existed."""

NO_SPACE_TEXT = "etcdserver: mvcc: database space exceeded"
"""The server's text for a write beyond its quota. The first such write is carried out all the same."""


class RecipeError(Exception):
    """Base of everything that the recipes raise on purpose."""


class ClientError(RecipeError):
    """A call to the servers failed.

    Attributes:
        code: The gRPC status code, a :class:`kvserver.errors.Code` where the number is a known one.
        message: The server's text, or the client's when no server answered.
    """

    def __init__(self, code: int, message: str) -> None:
        try:
            self.code: int = Code(code)
        except ValueError:
            self.code = code
        self.message = message
        super().__init__(message)
        self.add_note(SEE_TROUBLESHOOTING)  # tracebacks show it; the text stays as programs know it

    def __str__(self) -> str:
        name = self.code.name if isinstance(self.code, Code) else str(self.code)
        return f"{self.message} [{name}]"

    def __reduce__(self) -> tuple[type[ClientError], tuple[int, str]]:
        return type(self), (self.code, self.message)


class UnavailableError(ClientError):
    """No server could be reached, or the one reached cannot serve now; the request surely had no effect.

    Trying again later is safe.
    """

    def __init__(self, message: str, code: int = Code.UNAVAILABLE) -> None:
        super().__init__(code, message)

    def __reduce__(self) -> tuple[type[ClientError], tuple[str, int]]:  # type: ignore[override]
        return type(self), (self.message, self.code)


class DeadlineExceededError(ClientError, TimeoutError):
    """The deadline of a call passed; the request read only, or surely had no effect."""

    def __init__(self, message: str) -> None:
        super().__init__(Code.DEADLINE_EXCEEDED, message)

    def __reduce__(self) -> tuple[type[ClientError], tuple[str]]:  # type: ignore[override]
        return type(self), (self.message,)


class OutcomeUnknownError(ClientError):
    """A write was sent, and its answer was lost: it may have happened, may happen yet, or not at all.

    The client never repeats such a write by itself. Read the key to find out, or write in a way that recognises its own
    earlier attempt (compare a create or mod revision in a txn).

    Attributes:
        id: What was to be written, where a recipe can repeat it without doing it twice: give it to the same method as
            ``id=``. Empty elsewhere.
    """

    def __init__(self, code: int, message: str, *, id: str = "") -> None:
        super().__init__(code, message)
        self.id = id

    def __reduce__(self) -> tuple[type[ClientError], tuple[int, str], dict[str, str]]:  # type: ignore[override]
        return type(self), (self.code, self.message), {"id": self.id}


class CompactedError(ClientError):
    """The revision asked for has been compacted away.

    A watch that raises this missed events it can never get: read the current state and watch from there.

    Attributes:
        compact_revision: The oldest revision that can still be read, 0 when the server did not say.
    """

    def __init__(self, message: str = COMPACTED_TEXT, *, compact_revision: int = 0) -> None:
        self.compact_revision = compact_revision
        super().__init__(Code.OUT_OF_RANGE, message)

    def __reduce__(self) -> tuple[type[ClientError], tuple[str]]:  # type: ignore[override]
        return type(self), (self.message,)


class StoreReplacedError(CompactedError):
    """The servers have another store than before: it was wiped, or restored from a backup.

    Revisions that were read before mean nothing there. After a watch has raised this, read the current state and watch
    from there, as after any :class:`CompactedError`.
    """

    def __init__(
        self, message: str = "the servers have another store than before: read the current state and watch from there"
    ) -> None:
        super().__init__(message)


class LeaseNotFoundError(ClientError):
    """The lease expired, was revoked, or never existed."""

    def __init__(self, message: str = LEASE_NOT_FOUND_TEXT) -> None:
        super().__init__(Code.NOT_FOUND, message)

    def __reduce__(self) -> tuple[type[ClientError], tuple[str]]:  # type: ignore[override]
        return type(self), (self.message,)


class SessionLostError(RecipeError):
    """The session is gone, and with it every key it kept: a lock is no longer held, a leader no longer leads."""


class ForkedError(RecipeError):
    """Something was used in a forked child that its parent had opened: the child has to open its own."""


class NotHeldError(RecipeError):
    """Something was to be released or used that is not held (any more)."""


class AcquireTimeoutError(RecipeError, TimeoutError):
    """The time allowed for acquiring or campaigning passed; nothing is left behind."""


class AcquireUnavailableError(AcquireTimeoutError, UnavailableError):
    """The time allowed for acquiring passed while the servers did not respond: an outage, not contention.

    A web handler responds 503 to this, and 409 to any other :class:`AcquireTimeoutError`.
    """


class WaitTimeoutError(RecipeError, TimeoutError):
    """What was waited for did not come in the time allowed. Nothing is lost by it: one may wait again."""


class SizeConflictError(RecipeError):
    """Others use the same name with another number of permits or participants; all must agree on it."""


class InUseError(RecipeError):
    """Something was not deleted because its consumers are running: stop them, or pass ``force=True``."""


class QueueFullError(RecipeError):
    """A queue or a pool has reached its ``max_items``; nothing was stored. Retry later, or shed the load."""


class UnfinishedError(RecipeError):
    """Work that is to happen once was begun by a process that did not finish it; somebody has to decide what now."""


class NoResultError(RecipeError):
    """A job has no result and will get none: the result has expired, or the job was cancelled or has failed."""


class JobFailedError(NoResultError):
    """A job has failed for good, and is a dead letter.

    Attributes:
        error: What went wrong at its last try.
        tries: How often it was begun.
    """

    def __init__(self, message: str, *, error: str = "", tries: int = 0) -> None:
        self.error = error
        self.tries = tries
        super().__init__(message)


class NotLeaderError(RecipeError):
    """An operation for leaders only, by a candidate that is not, or no longer, the leader."""


class NoInstanceError(RecipeError):
    """A discovery view has no instance to offer."""


class ConfigInvalidError(RecipeError):
    """A configuration does not parse or does not fit its model; the last good one stays in force.

    Attributes:
        reason: What is wrong, with the field's place where it is known.
        mod_revision: The revision that brought the refused configuration, 0 when it was never stored.
    """

    def __init__(self, message: str, *, reason: str = "", mod_revision: int = 0) -> None:
        self.reason = reason or message
        self.mod_revision = mod_revision
        super().__init__(message)


class ConfigConflictError(RecipeError):
    """Somebody else changed the configuration since it was read; read it again and redo the change."""


_CODES = {error.message: error.code for error in reversed(ProtocolError.TABLE)}


def protocol_code(code: int, message: str) -> int:
    """Return the code of an error of the protocol, where it got lost on the way.

    ``etcd grpc-proxy`` passes the text of a server's error on, with the code UNKNOWN.

    >>> protocol_code(Code.UNKNOWN, COMPACTED_TEXT)
    <Code.OUT_OF_RANGE: 11>
    """
    return _CODES.get(message, code) if code == Code.UNKNOWN else code


def client_error(code: int, message: str) -> ClientError:
    """Return the most specific error for a status that surely left nothing behind."""
    if code == Code.UNAVAILABLE:
        return UnavailableError(message)
    if code == Code.DEADLINE_EXCEEDED:
        return DeadlineExceededError(message)
    if code == Code.OUT_OF_RANGE and message == COMPACTED_TEXT:
        return CompactedError(message)
    if code == Code.NOT_FOUND and message == LEASE_NOT_FOUND_TEXT:
        return LeaseNotFoundError(message)
    return ClientError(code, message)


def is_outage(error: BaseException) -> bool:
    """Return whether a request failed because no server responded, or none could serve it."""
    return isinstance(error, UnavailableError | DeadlineExceededError | OutcomeUnknownError)


def is_transient(error: BaseException) -> bool:
    """Return whether the same request may succeed later: after an outage, an overload or a full store.

    >>> is_transient(ClientError(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"))
    True
    >>> is_transient(ClientError(Code.RESOURCE_EXHAUSTED, "grpc: received message larger than max (9 vs. 4)"))
    False
    """
    return is_outage(error) or (
        isinstance(error, ClientError)
        and error.code == Code.RESOURCE_EXHAUSTED
        and "larger than max" not in error.message  # gRPC's size limits share the code, and waiting does not help
    )


def may_pass(error: ClientError) -> bool:
    """Return :func:`is_transient` of an error; this is its name in earlier releases."""
    return is_transient(error)


def may_have_written(error: RecipeError) -> bool:
    """Return whether a write that ended so may have been carried out: the one that filled the store was, too."""
    return isinstance(error, OutcomeUnknownError) or (isinstance(error, ClientError) and error.message == NO_SPACE_TEXT)
