"""Prints as JSON the requests that a stopped cluster has persisted; the arguments are its data directories.

No single log need have them all: a member that was sent a snapshot lacks what came before, and a deposed leader holds
entries that never counted. But index and term name an entry together with all before it (Raft's log matching). So the
history is the chain that leads back from the last entry of the highest term, through whichever log has each link.
"""

from __future__ import annotations

import base64
import json
import sys
from collections.abc import Iterable
from contextlib import closing

from kvserver.node.core import log_records
from kvserver.raft import Entry
from kvserver.storage.fs import OsFileSystem
from kvserver.storage.wal import Wal

FIELDS = {
    log_records.PUT: "put",
    log_records.DELETE_RANGE: "delete_range",
    log_records.TXN: "txn",
    log_records.COMPACT: "compaction",
    log_records.LEASE_GRANT: "lease_grant",
    log_records.LEASE_REVOKE: "lease_revoke",
}
"""The kinds of entries that the checkers know, with their fields in etcd's ``InternalRaftRequest``."""


def history_of(logs: Iterable[Iterable[tuple[int, bytes]]]) -> list[Entry]:
    """Return the entries that count, from the types and payloads of each member's records.

    Raises:
        ValueError: the logs contradict each other, or none has an entry that counts.
    """
    # This maps (term, index) to the entry and the term of the preceding entry.
    links: dict[tuple[int, int], tuple[Entry, int]] = {}
    for records in logs:
        terms = {0: 0}
        for kind, payload in records:
            if kind == log_records.SNAPSHOT_INSTALLED:
                terms = dict([log_records.decode_marker(payload)])
            elif kind == log_records.ENTRIES:
                for entry in log_records.decode_entries(payload):
                    terms[entry.index] = entry.term
                    link = (entry, terms[entry.index - 1])
                    if links.setdefault((entry.term, entry.index), link) != link:
                        raise ValueError(f"the logs differ at index {entry.index} of term {entry.term}")
    history = []
    term, last = max(links)
    for index in range(last, 0, -1):
        if (term, index) not in links:
            raise ValueError(f"no log has index {index} of term {term}")
        entry, term = links[term, index]
        history.append(entry)
    return history[::-1]


def records_of(data_dir: str) -> list[tuple[int, bytes]]:
    """Return type and payload of all records in a member's log."""
    with closing(Wal.open(OsFileSystem(), f"{data_dir}/member/wal")) as wal:
        return [(record.type, record.payload) for record in wal.replay()]


def describe(data_dirs: Iterable[str]) -> dict[str, object]:
    """Return the requests in their order, and how many leaders and snapshot transfers there were."""
    logs = [records_of(data_dir) for data_dir in data_dirs]
    entries = [entry for entry in history_of(logs) if not entry.type]
    requests = []
    for entry in entries:
        data = entry.data
        if data.startswith(log_records.FORWARDED):
            data = data[log_records.FORWARDED_BYTES :]
        if data.startswith(log_records.NAMED):
            _, _, data = log_records.decode_name(data)
        if data[:1] in FIELDS:
            requests.append({"field": FIELDS[data[:1]], "message": base64.b64encode(data[1:]).decode()})
    return {
        "requests": requests,
        "leaders": len({entry.term for entry in entries}),
        "transfers": sum(kind == log_records.SNAPSHOT_INSTALLED for records in logs for kind, _ in records),
    }


if __name__ == "__main__":
    print(json.dumps(describe(sys.argv[1:])))
