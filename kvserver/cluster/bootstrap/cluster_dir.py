"""What a machine keeps of its cluster beside the log. Below the data directory::

    admin.env                        the variables for kvctl and etcdctl
    join.lock                        held from the start on: there is no member's lock before there is a member
    member/cluster/machine.json      :class:`MachineRecord`
    member/cluster/*.crt, .key, .crl as ``--cert-dir`` wants them; the authorities' keys on voters only
    member/cluster/operator.*        where and how commands on this machine reach the server
    member/cluster/others.urls       its --join, then where the other members were, to ask them without the log
    member/cluster/restore/          what ``kvserver restore`` left for the next founding
    replaced-<member id>/            what was ``member`` when the member was removed or fenced

It is all inside ``member``, so that an id cannot outlive the log that says how it has voted. Each write is durable when
it returns.
"""

from __future__ import annotations

import logging
import os
import secrets
import shlex
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from kvserver.cluster.bootstrap.formation import Charter, JsonValue
from kvserver.cluster.bootstrap.join_tokens import NO_AUTHORITY, JoinToken
from kvserver.cluster.ca import KEYS, MEMBERS_CA, PemFiles, SigningRequest, read_files
from kvserver.config.join_flags import CLUSTER_FOLDER
from kvserver.errors import DataDirError
from kvserver.security.issuing import new_key, public_key_of, replace_file
from kvserver.storage import Lock, OsFileSystem

log = logging.getLogger("kvserver.cluster.home")

_RECORD = "machine.json"
_OPERATOR_TOKEN = "operator.token"
OPERATOR_URL = "operator.url"
_OTHERS = "others.urls"
_ASIDE = "replaced-"
_MACHINE_KEYS = ("member.key", "admin.key")


@dataclass(frozen=True, slots=True)
class MachineRecord(JsonValue):
    """Who a machine is, and how far it has come.

    Attributes:
        id: its id, as a member too; a new one by default.
        content: identifies what it would found a cluster with.
        promise: the charter that it has promised, or has started with.
        proposed: until it has a cluster, the authorities of each charter that it has promised, by cluster id.
        cluster_id: 0 until it has a cluster; the rest is set together with it.
        name: its name as a member.
        peer_urls: where the others reach it.
        has_plain_clients: whether the cluster, founded by a list, serves its clients without TLS.
        first_token: the verifier of the token that it came with, until it knows the cluster's.
        is_removed: whether its data has to be put aside.
    """

    id: int = field(default_factory=lambda: secrets.randbelow((1 << 64) - 1) + 1)
    content: str = ""
    promise: Charter | None = None
    proposed: Mapping[str, PemFiles] = field(default_factory=dict, repr=False)
    cluster_id: int = 0
    name: str = ""
    peer_urls: tuple[str, ...] = ()
    has_plain_clients: bool = False
    first_token: str = field(default="", repr=False)
    is_removed: bool = False

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> Self:
        """Return the record of a parsed JSON object."""
        record = cls(**{name: fields[name] for name in cls.__dataclass_fields__})
        promise = Charter.from_fields(fields["promise"]) if fields["promise"] else None
        return replace(record, promise=promise, peer_urls=tuple(record.peer_urls))


class Home:
    """The files of one machine.

    Attributes:
        record: what :meth:`load` read or :meth:`save` wrote.
    """

    def __init__(self, data_path: Path) -> None:
        self.data_path = data_path.absolute()
        self.path = self.data_path / CLUSTER_FOLDER
        self.admin_env = self.data_path / "admin.env"
        self.record = MachineRecord()
        self._fs = OsFileSystem()

    def lock(self) -> Lock:
        """Take the data directory for this process; raises ``DataDirError`` if another one has it."""
        self._fs.mkdir(str(self.data_path))
        return self._fs.lock(str(self.data_path / "join.lock"))

    def create(self) -> None:
        """Make the folder, if it is not there."""
        self._fs.mkdir(str(self.path))
        self.hand_over(self.path.parent, self.path)

    def hand_over(self, *paths: Path) -> None:
        """Give what a command of root has made to the owner of the data directory, who runs the server."""
        owner = self.data_path.stat()
        for path in paths:
            if owner.st_uid != 0 and path.lstat().st_uid == 0 and os.geteuid() == 0:
                os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)

    def load(self) -> None:
        """Read the record; without one it is that of a new machine.

        Raises:
            DataDirError: it is damaged.
        """
        path = self.path / _RECORD
        try:
            self.record = MachineRecord.decode(path.read_bytes()) if path.exists() else MachineRecord()
        except ValueError as error:
            raise DataDirError(f"{path} is damaged; with an empty --data-dir the machine joins anew") from error

    def save(self, record: MachineRecord) -> None:
        """Replace the record."""
        self.write({_RECORD: record.encode().decode()})
        self.record = record

    def read(self, *names: str) -> PemFiles:
        """Return those of some files that are there."""
        return read_files(self.path, names)

    def write(self, files: Mapping[str, str]) -> None:
        """Write files for their owner alone, one after the other; those that would not change are left alone."""
        present = self.read(*files)
        for name, text in files.items():
            if present.get(name) != text:
                replace_file(self.path / name, text.encode(), 0o600)
            self._fs.fsync_dir(str(self.path))

    def has_keys(self) -> bool:
        """Return whether the authorities' keys are here."""
        return all((self.path / name).exists() for name in KEYS)

    def drop_keys(self) -> None:
        """Delete the authorities' keys, and their copies in data that was put aside."""
        present = self.read(MEMBERS_CA)
        for folder in (self.path, *self.data_path.glob(f"{_ASIDE}*/{self.path.name}")):
            if read_files(folder, [MEMBERS_CA]) == present:  # those of another cluster may be the last ones
                for name in KEYS:
                    (folder / name).unlink(missing_ok=True)

    def renew_identity(self, content: str) -> None:
        """Take a new id, and drop the keys made for the former one: another machine may have copies of both."""
        for name in _MACHINE_KEYS:
            (self.path / name).unlink(missing_ok=True)
        self.save(MachineRecord(content=content))

    def signing_request(self, name: str, hosts: Sequence[str]) -> SigningRequest:
        """Return the request for this machine's certificates. Its keys are made once, and never leave it."""
        self.write({one: new_key().decode() for one in _MACHINE_KEYS if not (self.path / one).exists()})
        return SigningRequest(
            name, hosts, *(public_key_of(key.encode()).decode() for key in self.read(*_MACHINE_KEYS).values())
        )

    def operator_token(self) -> JoinToken:
        """Return the secret by which a command proves that it can read the data directory; make it if there is none."""
        path = self.path / _OPERATOR_TOKEN
        if not path.exists():
            self.create()
            self.write({_OPERATOR_TOKEN: JoinToken(0, NO_AUTHORITY).text()})
            self.hand_over(path)
        return JoinToken.read(path)

    def write_admin_env(self, endpoints: Sequence[str]) -> None:
        """Write the variables with which kvctl and etcdctl are the user root."""
        variables = {
            "ETCDCTL_ENDPOINTS": ",".join(endpoints),
            "ETCDCTL_CACERT": str(self.path / MEMBERS_CA),
            "ETCDCTL_CERT": str(self.path / "admin.crt"),
            "ETCDCTL_KEY": str(self.path / "admin.key"),
        }
        text = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())
        replace_file(self.admin_env, os.fsencode(text), 0o600)

    def was_member(self) -> bool:
        """Return whether data was put aside here."""
        return any(self.data_path.glob(f"{_ASIDE}*"))

    def note_others(self, join: Sequence[str], urls: Sequence[str]) -> None:
        """Keep the peer URLs of the other members, and the ``--join`` that has led to them."""
        text = "\n".join([",".join(join), *urls])
        if self.read(_OTHERS).get(_OTHERS, "") != text:
            self.write({_OTHERS: text})

    def others(self) -> list[str]:
        """Return the peer URLs of the other members, as they were last noted."""
        return self.read(_OTHERS).get(_OTHERS, "").split("\n")[1:]

    def former_others(self, join: Sequence[str]) -> list[str]:
        """Return the peer URLs of the others in the data that was put aside last, if ``--join`` is still the same."""
        files = sorted(self.data_path.glob(f"{_ASIDE}*/{self.path.name}/{_OTHERS}"), key=os.path.getmtime)
        listed, *urls = (files[-1].read_text() if files else "").split("\n")
        return urls if listed == ",".join(join) else []

    def put_aside(self, wal_path: Path, *, is_empty: bool = False) -> None:
        """Keep the data of a removed member under another name. After a crash it goes on where it was.

        A member whose log ``is_empty`` is deleted instead: an unreachable spare is removed again and again.
        """
        self.save(replace(self.record, is_removed=True))
        member = self.path.parent
        name = f"{_ASIDE}{self.record.id:x}"
        while (self.data_path / name).exists():  # somebody has copied it back
            name += "+"
        kept = [self.data_path / name]
        if not wal_path.resolve().is_relative_to(member.resolve()):
            kept.append(wal_path / name)  # inside, since the directory may be a mount point
            self._fs.mkdir(str(kept[1]))
            for path in [path for path in wal_path.iterdir() if path.is_file()]:
                path.replace(kept[1] / path.name)
            self._fs.fsync_dir(str(kept[1]))
            self._fs.fsync_dir(str(wal_path))
        self.admin_env.unlink(missing_ok=True)
        member.rename(kept[0])
        self._fs.fsync_dir(str(self.data_path))
        self.record = MachineRecord()
        if is_empty:
            for path in kept:
                shutil.rmtree(path)
            log.warning(
                "this machine was removed before it received any data, and joins again: check that the members can "
                "connect to its peer URL"
            )
            return
        log.warning(
            "this member was removed or fenced: its data is put aside, and the machine joins as a new member",
            extra={"kept-in": [str(path) for path in kept]},
        )
