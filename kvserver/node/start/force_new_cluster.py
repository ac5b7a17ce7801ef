"""``--force-new-cluster``: turns one member of a cluster that permanently lost quorum into a single-member cluster.

The whole log is kept and committed, because an entry that a client saw acknowledged may not be marked as committed on
this member. Anything that only the lost members had is unknown. Removals of all other members are then appended as
committed entries. They use a new, higher term, so that a log of the old cluster is never mistaken for a continuation.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from kvserver.config import Config
from kvserver.config.join_flags import ARCHIVE_PREFIX, CLUSTER_FOLDER
from kvserver.errors import DataDirError
from kvserver.node.core import log_records
from kvserver.node.core.membership import promotion, removal
from kvserver.node.start.data_dir import DataDir
from kvserver.raft import ConfChange, ConfState, Entry, EntryType, HardState, InitialState
from kvserver.raft.confchange import apply_change
from kvserver.storage import FileSystem

log = logging.getLogger(__name__)

FORCED = "forced"
"""An empty marker file: the flag was applied, and has been set at every start since."""


@contextmanager
def forcing_once(config: Config, fs: FileSystem) -> Iterator[Config]:
    """Yield the effective configuration. In a cluster with join tokens, the flag is ignored if it was left set.

    Such a cluster regrows automatically. Forcing it again would make the others discard their newer data.
    """
    folder = config.data_path / CLUSTER_FOLDER
    if not fs.is_dir(str(folder)):
        yield config
        return
    was_forced = FORCED in fs.listdir(str(folder))
    if was_forced and config.force_new_cluster:
        log.warning("--force-new-cluster is ignored: to force again, start once without it, and then with it")
        yield replace(config, force_new_cluster=False)
        return
    yield config
    if was_forced:
        fs.unlink(str(folder / FORCED))
    elif config.force_new_cluster:
        fs.open(str(folder / FORCED), create=True).close()
    fs.fsync_dir(str(folder))


def archive_advice(config: Config) -> str:
    """Return the end of an error message: how to force the newest archived data. Empty if there is no archive."""
    archives = config.data_path.glob(f"{ARCHIVE_PREFIX}*")
    archive = max(archives, key=os.path.getmtime, default=None)
    if archive is None:
        return ""
    steps = f"replace {config.data_path / 'member'} with it"
    if (archived_log := config.wal_path / archive.name).is_dir():
        steps += f", replace the files in {config.wal_path} with those in {archived_log}"
    return f". Its former data is archived in {archive}: if that is the last copy, {steps}, and force again"


def force_new_cluster(config: Config, data_dir: DataDir, initial: InitialState) -> InitialState:
    """Durably make this member the only one in its cluster, and commit its whole log.

    Args:
        config: the member's configuration.
        data_dir: the member's data directory, fully read.
        initial: the recovered initial state of the Raft core.

    Returns:
        The initial state to use instead.

    Raises:
        DataDirError: the member has not received the cluster's data yet.
        StorageFailedError: the log cannot be written.
    """
    member_id = data_dir.identity.member_id
    if data_dir.identity.founders and not initial.hard_state.term:
        return initial  # never started: bootstrap from the flags as usual
    state = initial.snapshot.conf_state
    for entry in initial.entries:
        if entry.type == EntryType.CONF_CHANGE and entry.index > initial.applied:
            state = apply_change(state, ConfChange.decode(entry.data))
    changes = _changes_to_be_alone(member_id, state, config)
    last = initial.snapshot.index + len(initial.entries)
    # Even if the log already removes all other members, committing those removals could need their votes.
    if not changes and initial.hard_state.commit == last:
        return initial
    term = initial.hard_state.term + 1
    entries = [Entry(term, last + at, EntryType.CONF_CHANGE, change.encode()) for at, change in enumerate(changes, 1)]
    hard_state = HardState(term, member_id, last + len(entries))
    payloads = log_records.encode_entries(entries) if entries else []
    written = [(log_records.ENTRIES, payload) for payload in payloads]
    data_dir.wal.write([*written, (log_records.HARD_STATE, log_records.encode_hard_state(hard_state))])
    applied_state = initial.snapshot.conf_state
    removed = {*applied_state.voters, *applied_state.learners, *state.voters, *state.learners} - {member_id}
    if changes or removed:
        log.warning(
            "forced a new single-member cluster of %x, with all entries up to %d; removed: %s",
            member_id,
            last,
            ", ".join(f"{other:x}" for other in sorted(removed)) or "nobody",
        )
    return initial._replace(hard_state=hard_state, entries=[*initial.entries, *entries])


def _changes_to_be_alone(member_id: int, state: ConfState, config: Config) -> list[ConfChange]:
    changes = []
    if state.voters_outgoing:
        changes.append(ConfChange())
        state = apply_change(state, changes[0])
    if member_id not in state.voters:
        if member_id not in state.learners:
            raise DataDirError(
                f"{config.wal_path}: member {member_id:x} has not received its cluster's data or was removed, so "
                f"--force-new-cluster has no data to start from; use it on another member{archive_advice(config)}"
            )
        changes.append(promotion(member_id))
    others = sorted({*state.voters, *state.learners} - {member_id})
    return changes + [removal(other) for other in others]
