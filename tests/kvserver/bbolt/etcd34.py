"""Keeps directories of a genuine etcd 3.4: ``python -m tests.kvserver.bbolt.etcd34 PROGRAM`` (conda-forge has one).

One member does the steps in turn, and is started before each and stopped by SIGTERM after it.
"""

from __future__ import annotations

import io
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from recipes.sync import Client
from tests.support.etcd import GenuineEtcd

DIRECTORIES = Path(__file__).with_name("etcd34.tar.xz")

STEPS: dict[str, Callable[[Client], object]] = {
    "put": lambda kv: kv.put("orders", "many"),
    "idle": lambda kv: None,
    "granted": lambda kv: kv.grant_lease(3600),
    "compacted": lambda kv: kv.compact(2),
    "deleted-nothing": lambda kv: kv.delete("nothing"),
    "put-again": lambda kv: kv.put("orders", "more"),
}


def main() -> None:
    """Write the archive: database and log after each step, the log without most of the zeros at its end."""
    (GenuineEtcd.program,) = sys.argv[1:]
    with TemporaryDirectory() as directory, tarfile.open(DIRECTORIES, "w:xz") as archive:
        etcd, member = GenuineEtcd(data_dir=directory), Path(directory, "member")
        for name, step in STEPS.items():
            with etcd, Client(etcd.endpoint) as kv:
                step(kv)
            for path in (member / "snap" / "db", *member.glob("wal/*.wal")):
                content = path.read_bytes()
                if path.suffix == ".wal":
                    content = content.rstrip(b"\0") + bytes(64)
                entry = tarfile.TarInfo(f"{name}/{path.relative_to(member)}")
                entry.size = len(content)
                archive.addfile(entry, io.BytesIO(content))


if __name__ == "__main__":
    main()
