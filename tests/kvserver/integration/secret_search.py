"""What a search for a secret needs: its encodings, and the contents of a data directory."""

from __future__ import annotations

from base64 import b64encode
from pathlib import Path

from kvserver.storage import OsFileSystem, Snapshotter, Wal


def forms(secret: str) -> list[bytes]:
    """What a secret may look like: as it is, and as bytes in JSON, wherever they begin."""
    raw = secret.encode()
    encoded = [b64encode(b"." * shift + raw)[4 if shift else 0 : -4] for shift in range(3)]
    return [raw, raw.hex().encode(), *encoded]


def stored(data_dir: Path) -> dict[str, bytes]:
    """Return all that stands in a data directory, as it is and unpacked, by place."""
    places = {str(path): path.read_bytes() for path in data_dir.rglob("*") if path.is_file()}
    fs = OsFileSystem()
    for path in [path for path in data_dir.rglob("*") if path.is_dir()]:
        if Wal.exists(fs, str(path)):
            log = Wal.open(fs, str(path))
            places[f"records of {path}"] = b"".join(record.payload for record in log.replay())
            log.close()
        if any(path.glob("*.snap")):
            snapshots = Snapshotter(fs, str(path), read_only=True)
            places[f"snapshots in {path}"] = b"".join(b"".join(snapshots.open(info)) for info in snapshots.list())
    return places
