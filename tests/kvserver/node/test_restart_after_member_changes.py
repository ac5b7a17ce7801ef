"""A member restarts with a stored commit index that is older than several membership changes in its log."""

from __future__ import annotations

from random import Random

from kvserver.config import Config
from kvserver.node.start.assembly import assemble
from kvserver.raft import HardState
from tests.kvserver.node.written_logs import founding, put, remove, run, write_log


def test_restarted_member_applies_and_durably_commits_all_changes_but_the_last() -> None:
    fs = write_log(founding(put(4, b"before"), remove(5, 3), put(6, b"between"), remove(7, 1)), HardState(2, 1, 3))
    machine = run(fs, force=False).machine
    assert machine.conf_state.voters == (1, 2)
    assert machine.store.get(b"before") is not None
    assert machine.store.get(b"between") is None
    # The new commit index must be stored, because earlier releases derive the membership from it alone. A downgraded
    # member then starts with the same configuration.
    assert assemble(Config(data_dir="/data"), fs, Random(0)).data_dir.hard_state == HardState(2, 1, 5)
