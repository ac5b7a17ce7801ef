"""The blocking proxies of :mod:`recipes.config.reader`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes.config import reader as source
from recipes.sync.bridge import BlockingProxy, call, run

if TYPE_CHECKING:
    from datetime import timedelta

    from recipes.client.types import Json
    from recipes.config.records import ConfigVersion
    from recipes.config.reports import ConfigRefusal
    from recipes.config.schema import SchemaReport


class ConfigReader(BlockingProxy):
    """The reading half of :class:`~recipes.config.store.ConfigStore`; its arguments are those."""

    _inner: source.ConfigReader

    @property
    def key(self) -> str:
        return self._inner.key

    def current(self, *, timeout: float | timedelta | None = None) -> ConfigVersion | None:
        """Return the version in force, None when there is none."""
        return run(self._inner.current(timeout=timeout))

    def history(self, *, limit: int = 20, timeout: float | timedelta | None = None) -> list[ConfigVersion]:
        """Return the newest entries, newest first.

        Args:
            limit: At most so many.
            timeout: Deadline in seconds.
        """
        return run(self._inner.history(limit=limit, timeout=timeout))

    def version(self, version: int, *, timeout: float | timedelta | None = None) -> ConfigVersion:
        """Return one version.

        Raises:
            LookupError: the history does not have it (any more).
        """
        return run(self._inner.version(version, timeout=timeout))

    def diff(self, old: int, new: int | None = None, *, timeout: float | timedelta | None = None) -> str:
        """Return how two versions differ, as a unified diff with secrets hidden; empty when they do not.

        Args:
            old: The older version.
            new: The newer one; the one in force when None.
            timeout: Deadline in seconds.

        Raises:
            LookupError: there is no such version.
        """
        return run(self._inner.diff(old, new, timeout=timeout))

    def show(self, entry: ConfigVersion) -> str:
        """Return the document of a version with its secrets hidden."""
        return call(self._inner.show, entry)

    def schema(self, *, timeout: float | timedelta | None = None) -> dict[str, Json] | None:
        """Return the JSON schema that a program stored for its configuration, None when there is none."""
        return run(self._inner.schema(timeout=timeout))

    def check(self, document: str, *, timeout: float | timedelta | None = None) -> SchemaReport:
        """Compare a document with the schema that a program stored, before it is published.

        Raises:
            ConfigInvalidError: the document is not written in its format.
        """
        return run(self._inner.check(document, timeout=timeout))

    def refusals(self, *, timeout: float | timedelta | None = None) -> list[ConfigRefusal]:
        """Return which instances refused the version in force or the staged release, and why."""
        return run(self._inner.refusals(timeout=timeout))

    def wait_refusals(self, version: int, *, seconds: float | timedelta = 1.0) -> list[ConfigRefusal]:
        """Give the instances time to look at a new version; return which refused it.

        An empty list says that none did so in that time: instances that are away, or that wait for more changes before
        they apply any (``debounce``), may follow.

        Args:
            version: The version.
            seconds: How long to wait for the first refusal.
        """
        return run(self._inner.wait_refusals(version, seconds=seconds))
