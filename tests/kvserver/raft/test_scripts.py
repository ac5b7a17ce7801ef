"""Golden interaction scripts: what comes out, message by message, is what the file says.

With ``REWRITE_SCRIPTS=1``, this test writes the current output into the scripts. Read the diff afterwards.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.kvserver.raft.script import Script

SCRIPTS = sorted((Path(__file__).parent / "scripts").glob("*.txt"))
REWRITE = os.environ.get("REWRITE_SCRIPTS") == "1"


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_raft_interaction_script_produces_its_golden_output(path: Path) -> None:
    expected = path.read_text()
    actual = Script().run(expected)
    if REWRITE:
        path.write_text(actual)
    else:
        assert actual == expected


def test_at_least_twenty_raft_interaction_scripts_are_found() -> None:
    assert len(SCRIPTS) >= 20
