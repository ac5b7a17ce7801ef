"""A model of a POSIX file system that replays system calls, and knows which changes are durable."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from tests.campaigns.power_loss.trace import Call

SECTOR_BYTES = 512

Survives = Callable[[Literal["name", "size", "sector"]], bool]
"""Decides whether an unsynced change survives: a directory entry, a file's new size, or one sector of a write."""


def everything(kind: str) -> bool:
    """Let every change survive."""
    return True


class Content(NamedTuple):
    """A file's content. ``data`` omits the trailing zeros, because log segments are preallocated."""

    data: bytes
    size: int


Image = dict[Path, Content | None]
"""A directory tree by relative path, with parents first. None stands for a directory."""


class Write(NamedTuple):
    """A change of a file. Without data, it sets the file's size to ``offset``."""

    time: int
    offset: int
    data: bytes | None = None


class Link(NamedTuple):
    """An atomic change of one directory. None removes a name."""

    time: int
    entries: dict[str, File | Directory | None]


class File:
    """A file's durable content, and the changes since its last sync."""

    def __init__(self) -> None:
        self.durable = Content(b"", 0)
        self.unsynced: list[Write] = []
        self.size = 0

    def change(self, write: Write) -> None:
        """Add an unsynced change."""
        self.unsynced.append(write)
        self.size = write.offset if write.data is None else max(self.size, write.offset + len(write.data))

    def after(self, changes: Sequence[Write], survives: Survives) -> Content:
        """Return the durable content with the surviving parts of these changes."""
        if not changes:
            return self.durable
        content = bytearray(self.durable.data)
        size = self.durable.size
        for _, offset, data in changes:
            if not survives("size"):
                continue
            if data is None:
                size = offset
                del content[size:]
                continue
            end = offset + len(data)
            size = max(size, end)
            content += bytes(max(0, end - len(content)))
            for sector in range(offset - offset % SECTOR_BYTES, end, SECTOR_BYTES):
                if survives("sector"):
                    low = max(sector, offset)
                    high = min(sector + SECTOR_BYTES, end)
                    content[low:high] = data[low - offset : high - offset]
        return Content(bytes(content.rstrip(b"\0")), size)


class Directory:
    """A directory's durable entries, and the changes since its last sync."""

    def __init__(self) -> None:
        self.durable: dict[str, File | Directory] = {}
        self.unsynced: list[Link] = []

    def after(self, changes: Sequence[Link], survives: Survives) -> dict[str, File | Directory]:
        """Return the durable entries with those of these changes that survive."""
        entries: dict[str, File | Directory | None] = dict(self.durable)
        for change in changes:
            if survives("name"):
                entries |= change.entries
        return {name: node for name, node in entries.items() if node is not None}


class Disk:
    """The files below ``path``, which is empty at first. Calls on other files are ignored."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._root = Directory()
        # One working directory suffices, because only the embedded server uses relative paths.
        self._cwd = Path.cwd()
        # The position of each descriptor, or None if it appends.
        self._positions: dict[tuple[int, File], int | None] = {}

    def apply(self, call: Call) -> None:
        """Replay a system call."""
        if call.name.startswith(("openat", "mkdir", "rename", "unlink", "rmdir", "chdir")):
            self._apply_to_paths(call, call.paths(self._cwd))
            return
        node = self._find(Path(call.target))
        if node is not None and call.name.endswith("sync"):
            # A sync covers only the changes that had ended when it began.
            covered = [change for change in node.unsynced if change.time < call.began]
            node.durable = node.after(covered, everything)
            del node.unsynced[: len(covered)]
        elif isinstance(node, File):
            self._apply_to_file(call, node)

    def image(self, survives: Survives) -> Image:
        """Return what a power loss would leave now."""

        def walk(directory: Directory, path: Path) -> Iterator[tuple[Path, Content | None]]:
            for name, node in sorted(directory.after(directory.unsynced, survives).items()):
                if isinstance(node, File):
                    yield path / name, node.after(node.unsynced, survives)
                else:
                    yield path / name, None
                    yield from walk(node, path / name)

        return dict(walk(self._root, Path()))

    def _apply_to_paths(self, call: Call, paths: list[Path]) -> None:
        path = paths[0]
        if call.name == "chdir":
            self._cwd = path
        elif call.name == "openat":
            self._open(call, path)
        elif call.name.startswith("rename"):
            self._link(call, {path: None, paths[1]: self._find(path)})
        elif call.name.startswith("mkdir"):
            self._link(call, {path: Directory()})
        else:
            self._link(call, {path: None})

    def _open(self, call: Call, path: Path) -> None:
        if "O_CREAT" in call.arguments and self._find(path) is None:
            self._link(call, {path: File()})
        file = self._find(path)
        if isinstance(file, File):
            if "O_TRUNC" in call.arguments:
                file.change(Write(call.ended, 0))
            self._positions[call.result, file] = None if "O_APPEND" in call.arguments else 0

    def _apply_to_file(self, call: Call, file: File) -> None:
        handle = (call.descriptor, file)
        position = self._positions.get(handle)
        if call.name == "lseek":
            self._positions[handle] = None if position is None else call.result
        elif call.name == "ftruncate":
            file.change(Write(call.ended, call.numbers[0]))
        elif call.name == "fallocate":
            *_, offset, length = call.numbers
            file.change(Write(call.ended, max(file.size, offset + length)))
        elif call.name.startswith("pwrite"):
            file.change(Write(call.ended, call.numbers[1], call.data))
        elif position is None:
            file.change(Write(call.ended, file.size, call.data))
        else:
            file.change(Write(call.ended, position, call.data))
            self._positions[handle] = position + call.result

    def _link(self, call: Call, nodes: dict[Path, File | Directory | None]) -> None:
        for parent in {path.parent for path in nodes}:
            directory = self._find(parent)
            if isinstance(directory, Directory):
                entries = {path.name: node for path, node in nodes.items() if path.parent == parent}
                directory.unsynced.append(Link(call.ended, entries))

    def _find(self, path: Path) -> File | Directory | None:
        if not path.is_relative_to(self._path):
            return None
        node: File | Directory | None = self._root
        for name in path.relative_to(self._path).parts:
            if not isinstance(node, Directory):
                return None
            node = node.after(node.unsynced, everything).get(name)
        return node


def read_image(root: Path) -> Image:
    """Return the real directories and regular files below ``root``."""
    image: Image = {}
    for path in sorted(root.rglob("*")):
        if path.is_dir():
            image[path.relative_to(root)] = None
        elif path.is_file():
            data = path.read_bytes()
            image[path.relative_to(root)] = Content(data.rstrip(b"\0"), len(data))
    return image


def write_image(image: Image, root: Path) -> None:
    """Replace the real directory ``root`` with an image."""
    if root.exists():
        shutil.rmtree(root)
    root.mkdir(0o700)
    for name, content in image.items():
        path = root / name
        if content is None:
            path.mkdir(0o700)
            continue
        path.touch(0o600)
        with path.open("wb") as file:
            file.write(content.data)
            file.truncate(content.size)
