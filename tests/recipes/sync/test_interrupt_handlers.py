"""Signal handlers run at backward jumps, and Python 3.13 leaves some of those outside the enclosing try block."""

import dis

import pytest

from recipes.client.lease_reuse import SpareLeases
from recipes.service.shutdown import Coordinator
from recipes.sync.bridge import run_here


@pytest.mark.parametrize("function", [run_here, Coordinator._block_on])
def test_backward_jumps_into_a_try_block_are_covered_by_a_handler(function) -> None:
    bytecode = dis.Bytecode(function)

    def is_covered(offset: int) -> bool:
        return any(entry.start <= offset < entry.end for entry in bytecode.exception_entries)

    jumps = [one for one in bytecode if "JUMP_BACKWARD" in one.opname and is_covered(one.argval)]
    assert jumps
    assert [one.positions.lineno for one in jumps if not is_covered(one.offset)] == []


def test_frame_that_locks_the_spare_leases_has_no_loop() -> None:
    assert "JUMP_BACKWARD" not in {one.opname for one in dis.Bytecode(SpareLeases.revoke)}
