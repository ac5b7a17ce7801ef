"""Signal handlers run at backward jumps, and Python 3.12 and 3.13 leave some outside the enclosing try block."""

import dis
import sys
from pathlib import Path

import pytest

import kvserver
import recipes
from recipes._core.blocking.pooled_caller import current_frames
from recipes.client.lease_reuse import SpareLeases
from recipes.integrations.sqlalchemy._tables import OutboxTables
from recipes.service.shutdown import Coordinator
from recipes.sync.bridge import run_here
from tests.recipes.sync.unprotected_loops import unprotected_loops


@pytest.mark.parametrize("function", [run_here, Coordinator._block_on])
def test_backward_jumps_into_a_try_block_are_covered_by_a_handler(function) -> None:
    bytecode = dis.Bytecode(function)

    def is_covered(offset: int) -> bool:
        return any(entry.start <= offset < entry.end for entry in bytecode.exception_entries)

    jumps = [one for one in bytecode if "JUMP_BACKWARD" in one.opname and is_covered(one.argval)]
    assert jumps
    assert [one.positions.lineno for one in jumps if not is_covered(one.offset)] == []


@pytest.mark.parametrize("function", [SpareLeases.revoke, current_frames, OutboxTables.replace])
def test_function_whose_cleanup_must_run_has_no_loop(function) -> None:
    assert "JUMP_BACKWARD" not in {one.opname for one in dis.Bytecode(function)}


@pytest.mark.skipif(sys.version_info[:2] not in ((3, 12), (3, 13)), reason="checks the bytecode of Python 3.12 or 3.13")
@pytest.mark.parametrize("package", [recipes, kvserver])
def test_no_while_loop_lets_an_interrupt_bypass_its_cleanup(package) -> None:
    paths = Path(package.__file__).parent.rglob("*.py")
    sources = {path: source for path in paths if "while " in (source := path.read_text(encoding="utf-8"))}
    found = [f"{path}:{line}" for path, source in sources.items() for line in unprotected_loops(source)]
    assert not found, "use `while True` and `break`, or move the loop into a function"
