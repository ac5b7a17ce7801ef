"""The blocking proxies of :mod:`recipes.config.follower`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, cast

from recipes.config import follower as source
from recipes.config.binding import Model
from recipes.sync.bridge import run
from recipes.sync.lifecycle import Openable

if TYPE_CHECKING:
    from typing import Self

    from recipes.errors import ConfigInvalidError
    from recipes.sync.store import ConfigStore


class Follower(Openable, Generic[Model]):
    """The working half of :class:`~recipes.config.hot.HotConfig`; the arguments are those."""

    _inner: source.Follower[Model]

    @property
    def store(self) -> ConfigStore:
        return cast("ConfigStore", self._wrap(self._inner.store))

    @property
    def refused(self) -> int:
        return self._inner.refused

    @property
    def last_error(self) -> ConfigInvalidError | None:
        return self._inner.last_error

    @property
    def unknown_fields(self) -> dict[str, str]:
        return self._inner.unknown_fields

    def open(self) -> Self:
        """Read the configuration and begin to follow it.

        Raises:
            ConfigInvalidError: there is none that is valid, neither stored nor cached, and no default.
            ClientError: the servers could not be asked, and there is neither a cache nor a default.
        """
        return cast("Self", self._wrap(run(self._inner.open())))

    def close(self) -> None:
        """Stop following; ``current`` keeps its value. Closing runs to its end despite cancellation."""
        run(self._inner.close())
