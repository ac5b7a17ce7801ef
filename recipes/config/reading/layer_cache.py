"""The cache file of a configuration, which stays usable when a deploy changes the bases.

If a deploy changes ``base=``, the documents that are in the cache file can still be used. A newly added base is not in
it, so a start during an outage fails unless ``default=`` and ``wait=False`` are passed.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from recipes._core.mirror.file_cache import FileCache, Snapshot
from recipes.client.key_ranges import to_bytes

_SEPARATOR = b" + "


class LayerCache(FileCache):
    """A cache whose name lists its layers. That tells a layer without a document from one that the file lacks.

    Args:
        path: The file.
        prefixes: The absolute key of each layer, with the configuration's own last.
    """

    def __init__(self, path: str | Path, prefixes: Sequence[bytes]) -> None:
        super().__init__(path, _SEPARATOR.join(prefixes), recipe="config")
        self._prefixes = prefixes

    def load_layers(self) -> dict[bytes, Snapshot]:
        """Return the file's snapshot for each layer that it covers, by absolute key, after reserving the file."""
        self.open()
        snapshot = self.load()
        if snapshot is None:
            return {}
        covered = _delimited(to_bytes(snapshot.name))
        return {prefix: snapshot for prefix in self._prefixes if _delimited(prefix) in covered}

    def _accepts(self, name: str) -> bool:
        """Accept the file of this configuration, or of one that has since become its base."""
        return any(_delimited(to_bytes(name)).endswith(_delimited(prefix)) for prefix in self._prefixes)


def _delimited(name: bytes) -> bytes:
    return _SEPARATOR + name + _SEPARATOR
