"""Whichever file is missing or cut short, a member has every acknowledged write or refuses to start."""

from __future__ import annotations

import asyncio
import io
import os
import random
import shutil
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest

from kvserver.commands import salvage
from kvserver.config import Config
from kvserver.errors import DataDirError
from kvserver.node.start import assembly
from kvserver.server import Server
from kvserver.storage import OsFileSystem
from kvserver.storage.dump import dump
from kvserver.storage.wal_verification import SegmentReader
from recipes import Client
from tests.kvserver.node.restores import configs, restore

HISTORIES = {
    "one segment": "ww",
    "no snapshot": "wwwwwww",
    "one snapshot": "wwwwswww",
    "released segments": "wwwwswwwwswwwwsww",
    "ends with a snapshot": "wwwwswwwws",
}
"""Writes and snapshots, in order. A segment holds three writes."""


class Contents(NamedTuple):
    keys: list[bytes]
    revision: int


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Config:
    monkeypatch.setattr(assembly, "segment_bytes", lambda quota_bytes: 8192)
    return configs(tmp_path)[0]


def serve(config: Config, history: str = "") -> Contents:
    """Start a server, play a history, and return what the store then holds."""

    async def play() -> Contents:
        async with Server(config) as server, Client(server.client_url, timeout=60) as kv:
            for number, step in enumerate(history):
                if step == "w":
                    await kv.put(f"key/{number:02}", random.Random(number).randbytes(2200))
                else:
                    await kv.maintenance.defragment()
            keys = [item.key for item in await kv.range("key/", prefix=True)]
            return Contents(keys, server.engine.machine.store.revision)

    return asyncio.run(play())


def image(config: Config) -> dict[Path, bytes]:
    """Return all files but the locks, which only hold a process id."""
    return {path: path.read_bytes() for path in config.data_path.rglob("*") if path.is_file() and path.name != "lock"}


def cuts(path: Path) -> set[int]:
    """Return sizes to cut a file to. For a segment, they include the places around each frame boundary."""
    size = path.stat().st_size
    sizes = {0, 10, size // 2, size - 1}
    if path.suffix == ".wal":
        with closing(OsFileSystem().open(str(path))) as file:
            for frame in SegmentReader(file, str(path), int(path.stem, 16), last=True).frames():
                sizes |= {frame.offset, frame.offset + 12, frame.end - 1, frame.end}
    return {each for each in sizes if 0 <= each < size}


def refusal(config: Config, expected: Contents) -> str:
    """Return why the server refuses to start, or an empty string if it serves what is expected."""
    try:
        assert serve(config) == expected
    except DataDirError as error:
        return str(error)
    return ""


@pytest.mark.slow
@pytest.mark.parametrize("history", HISTORIES)
def test_no_missing_or_shortened_file_loses_a_write_silently(config: Config, history: str, tmp_path: Path) -> None:
    expected = serve(config, HISTORIES[history])
    intact = shutil.copytree(config.data_path, tmp_path / "intact")
    assert dump(OsFileSystem(), config.data_dir, io.StringIO()) == 0
    files = [path for path in sorted(config.data_path.rglob("*")) if path.is_file()]
    damages = [(path, size) for path in files for size in (None, *cuts(path))]
    for path, size in damages:
        shutil.rmtree(config.data_path)
        shutil.copytree(intact, config.data_path)
        if size is None:
            path.unlink()
        else:
            os.truncate(path, size)
        before = image(config)
        if message := refusal(config, expected):
            assert path.name in message
            assert "kvserver salvage" in message
            assert image(config) == before
            assert dump(OsFileSystem(), config.data_dir, io.StringIO()) == 1


def test_refusal_names_the_only_snapshot_and_leaves_it_in_place(config: Config) -> None:
    expected = serve(config, HISTORIES["released segments"])
    older, newest = sorted(config.data_path.rglob("*.snap"))
    older.unlink()
    os.truncate(newest, 100)
    before = image(config)
    assert f"{newest.name} is missing or damaged" in refusal(config, expected)
    assert image(config) == before
    newest.unlink()
    assert dump(OsFileSystem(), config.data_dir, io.StringIO()) == 1


def test_snapshot_reveals_a_missing_segment_of_a_release_without_tail_markers(config: Config) -> None:
    expected = serve(config, HISTORIES["ends with a snapshot"])
    next(config.wal_path.glob("0-tail-*")).unlink()
    segment = max(config.wal_path.glob("*.wal"))
    segment.unlink()
    assert f"{segment.name} is missing" in refusal(config, expected)


def test_snapshot_reveals_a_missing_segment_that_was_written_during_a_rollback(config: Config) -> None:
    expected = serve(config, HISTORIES["ends with a snapshot"])
    segment = max(config.wal_path.glob("*.wal"))
    (marker,) = config.wal_path.glob("0-tail-*")
    marker.rename(marker.with_name(f"0-tail-{1:016x}-8192"))
    segment.unlink()
    assert f"{segment.name} is missing" in refusal(config, expected)


def test_older_copy_over_the_directory_starts_with_a_warning(
    config: Config, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    older = serve(config, "w")
    copy = shutil.copytree(config.data_path, tmp_path / "copy")
    serve(config, "ws")
    shutil.copytree(copy, config.data_path, dirs_exist_ok=True)
    (snapshot,) = config.data_path.rglob("*.snap")
    assert serve(config) == older
    assert f"{snapshot.name}: later writes are lost" in caplog.text


def test_marker_that_lags_after_a_rollback_is_brought_up_to_date(config: Config) -> None:
    expected = serve(config, HISTORIES["released segments"])
    (marker,) = config.wal_path.glob("0-tail-*")
    marker.rename(marker.with_name(f"0-tail-{1:016x}-{1 << 30}"))
    assert serve(config) == expected
    assert list(config.wal_path.glob("0-tail-*")) == [marker]


@pytest.mark.parametrize(
    ("history", "segment", "kept"),
    [("no snapshot", -1, 6), ("no snapshot", 1, 3), ("one snapshot", -1, 6), ("ends with a snapshot", -1, 8)],
)
def test_salvaged_store_has_the_writes_before_the_loss_and_repeats_no_revision(
    config: Config, tmp_path: Path, history: str, segment: int, kept: int, capsys: pytest.CaptureFixture[str]
) -> None:
    lost = serve(config, HISTORIES[history])
    missing = sorted(config.wal_path.glob("*.wal"))[segment]
    missing.unlink()
    assert "kvserver salvage" in refusal(config, lost)
    before = image(config)
    backup = tmp_path / "salvaged.db"
    assert salvage.main(["--data-dir", config.data_dir, str(backup)]) == 0
    output = capsys.readouterr()
    assert f"{missing} is missing" in output.err
    assert "kvctl snapshot restore" in output.out
    assert image(config) == before
    restored = serve(restore(backup, configs(tmp_path / "new")[0]))
    assert restored.keys == lost.keys[:kept]
    assert restored.revision > lost.revision


def test_salvage_neither_overwrites_a_file_nor_saves_an_empty_store(config: Config, tmp_path: Path) -> None:
    backup = tmp_path / "backup.db"
    arguments = ["--data-dir", config.data_dir, str(backup)]
    assert salvage.main(arguments) == 1
    assert not backup.exists()
    serve(config, "w")
    backup.write_text("kept")
    assert salvage.main(arguments) == 1
    assert backup.read_text() == "kept"
