"""The blocking proxies of :mod:`recipes.config.store`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes.config import store as source
from recipes.sync.bridge import call, inner_client, run
from recipes.sync.reader import ConfigReader

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import timedelta

    from recipes._base.models import Storable
    from recipes.config.document import DocumentFormat, Path
    from recipes.config.records import StagedRelease
    from recipes.sync.client import Client


class ConfigStore(ConfigReader):
    """A configuration as its editors see it.

    Args:
        client: The client.
        key: The document's key, or with ``tree`` what the fields' keys begin with.
        format: How the document is written; by default what the key ends with (``.yaml``, ``.toml``), else JSON.
        tree: A key per field instead of one document; documents given and returned are then JSON.
        secrets: Where documents have secrets, as ``ConfigVersion.secrets``; by default what the last change said.

    ::

        store = ConfigStore(kv, "config/app")
        version = store.publish('{"pool_size": 8}', why="more load")
        print(store.diff(version))
        store.rollback(version, why="it was the network")
    """

    _inner: source.ConfigStore

    def publish(
        self,
        document: Storable,
        *,
        why: str = "",
        who: str | None = None,
        expect_version: int | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Store a new document; return its version.

        Args:
            document: The document; a dict, a dataclass or a pydantic model is written in the configuration's format.
            why: The reason, for the history.
            who: Who does it; user and host by default.
            expect_version: The version that the document is meant to replace, 0 for "there is none"; by default the
                version in force at the time of the call.
            timeout: Seconds to try; the client's default when None.

        Raises:
            ConfigInvalidError: the document is not written in its format, or too large.
            ConfigConflictError: another version is in force.
            OutcomeUnknownError: the time passed, and it may or may not have been stored.
        """
        return run(self._inner.publish(document, why=why, who=who, expect_version=expect_version, timeout=timeout))

    def rollback(
        self,
        version: int,
        *,
        why: str = "",
        who: str | None = None,
        expect_version: int | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Store an old version's document as a new version; return that.

        Args:
            version: The old version.
            why: The reason; likewise the others as in :meth:`publish`.

        Raises:
            LookupError: the history does not have it (any more).
            ConfigConflictError: another version than the expected one is in force.
        """
        return run(self._inner.rollback(version, why=why, who=who, expect_version=expect_version, timeout=timeout))

    def staged(self, *, timeout: float | timedelta | None = None) -> StagedRelease | None:
        """Return the staged release, None when there is none."""
        return run(self._inner.staged(timeout=timeout))

    def stage(
        self,
        document: Storable,
        *,
        percent: float = 100.0,
        labels: Mapping[str, str] | None = None,
        why: str = "",
        who: str | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Give a document to some instances only; return its version. It replaces an earlier staged release.

        Args:
            document: The document; a dict, a dataclass or a pydantic model is written in the configuration's format.
            percent: To this share of the instances.
            labels: To those that have all of these labels.
            why: The reason; likewise the others as in :meth:`publish`.

        Raises:
            ConfigInvalidError: the document is not written in its format, or too large.
            ConfigConflictError: somebody else staged, promoted or aborted meanwhile.
        """
        return run(self._inner.stage(document, percent=percent, labels=labels, why=why, who=who, timeout=timeout))

    def widen(
        self,
        *,
        percent: float = 100.0,
        labels: Mapping[str, str] | None = None,
        who: str | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Change whom the staged release is for; return its new version. The arguments are those of :meth:`stage`.

        Raises:
            LookupError: there is none.
            ConfigConflictError: somebody else staged, promoted or aborted meanwhile.
        """
        return run(self._inner.widen(percent=percent, labels=labels, who=who, timeout=timeout))

    def promote(self, *, why: str = "", who: str | None = None, timeout: float | timedelta | None = None) -> int:
        """Put the staged document in force for all, and end the staged release; return the new version.

        Raises:
            LookupError: there is none.
            ConfigConflictError: another version came into force since it was staged. Abort it, and stage anew.
        """
        return run(self._inner.promote(why=why, who=who, timeout=timeout))

    def abort(self, *, why: str = "", who: str | None = None, timeout: float | timedelta | None = None) -> None:
        """End the staged release; its instances go back to what all others use.

        Raises:
            LookupError: there is none.
            ConfigConflictError: somebody else staged, promoted or aborted meanwhile.
        """
        run(self._inner.abort(why=why, who=who, timeout=timeout))

    def __init__(
        self,
        client: Client,
        key: str,
        *,
        format: DocumentFormat | None = None,
        tree: bool = False,
        secrets: Iterable[Path] | None = None,
    ) -> None:
        self._inner = call(source.ConfigStore, inner_client(client), key, format=format, tree=tree, secrets=secrets)
