"""What an application reads: the configuration in force, kept current, always whole and valid.

How a configuration is followed and applied is :mod:`recipes.config.reloader`.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Generic, Literal

from kvserver.errors import Code
from recipes._base.callables import ask, check_function
from recipes.client.background import call_user_code
from recipes.client.client import Client
from recipes.client.types import Json
from recipes.config.binding import Binding, Model
from recipes.config.callbacks import Callback
from recipes.config.document import DocumentFormat, format_of
from recipes.config.fields import check_field
from recipes.config.reloader import Follower, newest_revision
from recipes.config.store import ConfigStore
from recipes.errors import ClientError, ConfigConflictError, ConfigInvalidError

RESYNC_SECONDS = 300.0
"""How often everything is read anew, as a belt to the watch's braces."""


class HotConfig(Follower[Model], Generic[Model]):
    """A configuration kept current.

    Args:
        client: The client.
        key: The document's key, or with ``tree`` what the fields' keys begin with.
        model: A pydantic model or a dataclass; what ``current`` is an instance of.
        format: How the document is written; by default what the key ends with (``.yaml``, ``.toml``), else JSON.
        tree: A key per field instead of one document.
        default: In force while there is no configuration, and at a start while no server can be reached or nothing
            valid is stored. Without it such a start fails.
        cache: A file that keeps the last good configuration, for a start while no server can be reached or while what
            is stored is invalid.
        labels: What this instance is, for staged releases that go by labels.
        instance: Who this instance is, for staged releases that go by percentage; the host's name by default, so that
            all processes of a host use the same.
        debounce: Seconds without further change to wait for before applying, so that a burst is applied once.
        debounce_max: Seconds after which a burst is applied though it goes on.
        resync: Seconds between full readings, give or take a half, so that instances do not read at the same time.
        store_schema: Store the model's JSON schema at ``<key>@schema``, so that ``kvctl config publish`` refuses what
            this program would refuse. The schema of a model with more fields is kept.
        on_deleted: What is in force when the configuration is deleted. ``"default"``: the default, with a warning in
            the log. ``"keep"``: the last good one, with the reason in ``last_error``; a process that starts then takes
            it from the history or the cache. Without a default, a running process always keeps it.

    Attributes:
        store: The editors' side of this configuration: history, diff, rollback, promote and abort.
        refused: How many configurations were refused since the start.
        last_error: Why the last one was refused; None when the newest is in force.
        unknown_fields: Fields of the configuration in force that the model does not have, so that they have no effect;
            each with the name that was probably meant, or "".

    ::

        async with HotConfig(kv, "config/app", model=Settings) as config:
            config.current.pool_size

            @config.on_change("pool_size")
            def resize(old: int, new: int) -> None: ...
    """

    def __init__(
        self,
        client: Client,
        key: str,
        *,
        model: type[Model],
        format: DocumentFormat | None = None,
        tree: bool = False,
        default: Model | None = None,
        cache: str | Path | None = None,
        labels: Mapping[str, str] | None = None,
        instance: str | None = None,
        debounce: float | timedelta = 0.0,
        debounce_max: float | timedelta = 1.0,
        resync: float | timedelta = RESYNC_SECONDS,
        store_schema: bool = True,
        on_deleted: Literal["default", "keep"] = "default",
    ) -> None:
        if not key:
            raise ValueError("the key is empty")
        written_as: DocumentFormat | None = None if tree else format or format_of(key)
        binding = Binding(key, model, written_as)
        super().__init__(
            client,
            ConfigStore(client, key, format=format, tree=tree, secrets=binding.secrets()),
            binding,
            written_as,
            default=default,
            cache=cache,
            labels=dict(labels or {}),
            instance=socket.gethostname() if instance is None else instance,
            debounce=debounce,
            debounce_max=debounce_max,
            resync=resync,
            store_schema=store_schema,
            on_deleted=on_deleted,
        )
        self._model = model

    # reading

    @property
    def current(self) -> Model:
        """The configuration in force: whole, valid, not to be modified.

        Raises:
            RuntimeError: it was not opened.
        """
        if self._current is None:
            raise RuntimeError("the configuration is not open: enter it as a context manager, or call open() first")
        self._mirror.wake()
        return self._current

    @property
    def version(self) -> int:
        """The revision at which the configuration in force was written; 0 for the default."""
        return self._version

    @property
    def is_staged(self) -> bool:
        """Whether this instance uses a staged release."""
        return self._is_staged

    @property
    def stale_seconds(self) -> float:
        """For how long the configuration has been out of touch with the servers; 0 while it is in touch."""
        return max(self._mirror.stale_seconds, self._release.stale_seconds)

    def schema(self) -> dict[str, Json]:
        """Return the model's JSON schema, for editors and for checks elsewhere."""
        return self._binding.schema()

    async def wait_for(self, condition: Callable[[Model], bool], *, timeout: float | timedelta | None = None) -> Model:
        """Wait until a configuration is in force for which ``condition`` holds; return that configuration.

        Args:
            condition: What to wait for.
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it did not come in time.
        """
        await self._wait(lambda: ask(condition, self.current), timeout)
        return self.current

    async def wait_refused(self, count: int = 1, *, timeout: float | timedelta | None = None) -> ConfigInvalidError:
        """Wait until at least ``count`` configurations have been refused; return the last error."""
        await self._wait(lambda: self.refused >= count and self.last_error is not None, timeout)
        assert self.last_error is not None
        return self.last_error

    async def _wait(self, holds: Callable[[], bool], timeout: float | timedelta | None) -> None:
        await self._condition.wait_for(
            holds, timeout, lambda time: f"configuration {self._key}: the condition did not come true in {time}"
        )

    def on_change(self, field: str | None = None) -> Callable[[Callback], Callback]:
        """Have a function called with ``(old, new)`` after each swap that changes a field.

        It may be ``async``. Functions run one after the other on a task of their own, in the order of the swaps.

        Args:
            field: The field, dotted for nested ones (``"db.pool_size"``); None for the whole configuration.

        Raises:
            ValueError: the model has no such field.
        """
        if callable(field):
            raise TypeError("on_change takes a field, not the function: write @config.on_change() above it")
        if field is not None:
            check_field(self._model, field)

        def register(callback: Callback) -> Callback:
            self._callbacks.add(field, callback)
            return callback

        return register

    def on_invalid(self, callback: Callable[[ConfigInvalidError], object]) -> Callable[[ConfigInvalidError], object]:
        """Have ``callback(error)`` called when a configuration is refused; usable as a decorator. It must not block."""
        self._invalid_callbacks.append(check_function("callback", callback))
        return callback

    # writing

    async def publish(
        self,
        value: Model,
        *,
        why: str = "",
        who: str | None = None,
        expect_version: int | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Validate and store a configuration, with an entry in its history; return its version.

        Stored fields that the model does not know are kept, since another version of the program may use them. Values
        that this process took from its environment are not written.

        Args:
            value: The new configuration.
            why: The reason, for the history.
            who: Who does it; user and host by default.
            expect_version: The version that it replaces; 0 for "there is none". By default the one in force here, or
                the one that was refused here.
            timeout: Seconds to try; the client's default when None.

        Raises:
            ConfigInvalidError: it does not fit the model, or a field would be dropped or read back changed.
            ConfigConflictError: somebody else stored another version meanwhile, or this instance uses a staged release.
            OutcomeUnknownError: the time passed, and it may or may not have been stored.
        """
        if expect_version is None:
            if self._is_staged:
                raise ConfigConflictError(
                    f"this instance uses the staged release {self._version} of {self._key}, not what the others use: "
                    "promote or abort that, or give expect_version"
                )
            newest = newest_revision(self._mirror.state)
            is_refused = self.last_error is not None and self.last_error.mod_revision == newest
            expect_version = newest if is_refused else self._version
        document = await self._document(value, timeout)
        return await self.store.publish(document, why=why, who=who, expect_version=expect_version, timeout=timeout)

    async def stage(
        self,
        value: Model,
        *,
        percent: float = 100.0,
        labels: Mapping[str, str] | None = None,
        why: str = "",
        who: str | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Validate a configuration and give it to some instances only; return its version.

        ``store.widen()`` gives it to more, ``store.promote()`` to all, ``store.abort()`` to none.

        Args:
            value: The configuration.
            percent: To this share of the instances.
            labels: To those that have all of these labels.
            why: The reason; likewise the others as in :meth:`publish`.

        Raises:
            ConfigInvalidError: it does not fit the model, or a field would not be read back as it is given.
            ConfigConflictError: somebody else staged another one meanwhile.
        """
        document = await self._document(value, timeout)
        return await self.store.stage(document, percent=percent, labels=labels, why=why, who=who, timeout=timeout)

    async def _document(self, value: Model, timeout: float | timedelta | None) -> str:
        """Return the document that replaces the stored one."""
        head = await self.store._read(timeout)
        try:
            schema = await self.store.schema(timeout=timeout)
        except ConfigInvalidError:
            schema = None
        except ClientError as error:
            if error.code != Code.PERMISSION_DENIED:
                raise
            schema = None
        return await call_user_code(self._binding.write, value, self.store._raw_of(head), schema)

    def __repr__(self) -> str:
        return f"HotConfig({self._key!r}, version={self._version})"
