"""The mutation campaign changes only behaviour, and tells a killed mutant from a survivor."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from unittest.mock import MagicMock

import pytest

pytest.importorskip("cosmic_ray")
pytest.importorskip("fcntl")

from tests.campaigns.mutation import line_index, trial
from tests.campaigns.mutation.__main__ import TEST_PATHS, Outcome, read_equivalent, report, select
from tests.campaigns.mutation.areas import AREAS, OWN_TESTS, ROOT, Area
from tests.campaigns.mutation.line_index import RecordedTest, choose_tests
from tests.campaigns.mutation.mutants import mutants_of
from tests.support.platforms import needs_linux

pytestmark = pytest.mark.slow

MODULE = "recipes/locks/multilock.py"

SOURCE = '''
LIMIT = 5


class Gate:
    def __init__(self, size: int = 2) -> None:
        self.size = size

    @property
    async def close(self, rate: Literal[1] | None) -> None:
        """Close it."""
        left: tuple[Literal[3], ...] = ()
        assert self.size > 0
        logger.info("closing %d", self.size + 1)
        if (
            left
        ):
            raise ValueError(f"{self.size - 1} are left")
        try:
            await self.flush()
        except OSError:
            self.size = None

    def __repr__(self) -> str:
        return f"Gate({self.size + 1})"
'''


def test_only_behaviour_is_mutated_and_each_mutant_names_the_lines_that_reach_it():
    mutants = list(mutants_of(MODULE, SOURCE))
    assert [(mutant.change().splitlines()[-1], list(mutant.lines)) for mutant in mutants] == [
        ("+ if not (", [15, 16, 17]),
        ("+ pass", [18]),
        ("+ pass", [20]),
        ("+ except CosmicRayTestingException:", [21]),
        ("+ pass", [22]),
    ]
    assert mutants[2].name == f"{MODULE}:Gate.close:RemoveStatement:2"
    for mutant in mutants:
        compile(mutant.source(), MODULE, "exec")


def test_syntax_that_the_parser_skips_is_an_error():
    with pytest.raises(SyntaxError, match=f"{MODULE}:2"):
        list(mutants_of(MODULE, "def f():\n    if if:\n        pass\n"))


def test_every_pattern_of_an_area_names_a_module():
    patterns = [pattern for area in AREAS.values() for pattern in area.patterns]
    assert [pattern for pattern in patterns if not any(ROOT.glob(f"{pattern}.py"))] == []


def test_own_tests_of_every_area_exist_and_are_used_by_default():
    assert [path for path in OWN_TESTS if not (ROOT / path).exists()] == []
    assert [path for path in OWN_TESTS if not path.startswith(tuple(TEST_PATHS))] == []


@pytest.mark.parametrize(
    "changed_area",
    [Area(("recipes/jobs/once/*",), ("tests/raft/",)), replace(AREAS["raft"], tests=("tests/raft/", "tests/lease/"))],
    ids=["modules", "own tests"],
)
def test_lines_are_recorded_again_after_the_areas_have_changed(changed_area, monkeypatch, tmp_path):
    files = ["tests/raft/test_a.py", "tests/lease/test_b.py"]
    record = MagicMock(return_value={})
    monkeypatch.setattr(line_index, "_record", record)
    monkeypatch.setattr(line_index, "STORED", tmp_path / "lines.json")
    workspace = MagicMock(root=tmp_path)
    line_index.load(workspace, files, jobs=1)
    line_index.load(workspace, files, jobs=1)
    assert record.call_count == 1

    # A run with some of the files must not make the records of the others look current.
    monkeypatch.setitem(AREAS, "raft", changed_area)
    line_index.load(workspace, files[:1], jobs=1)
    line_index.load(workspace, files, jobs=1)
    assert [call.args[1] for call in record.call_args_list] == [files, files[:1], files[1:]]


def test_sample_depends_only_on_its_seed(monkeypatch):
    monkeypatch.setattr("tests.campaigns.mutation.__main__.MODULES", {MODULE: AREAS["locks"]})
    samples = [select(["locks"], 5, seed) for seed in (1, 1, 2)]
    assert samples[0] == samples[1] != samples[2]


def test_tests_that_reach_a_mutant_are_chosen_quickest_first_within_the_time():
    mutant = next(mutants_of(MODULE, SOURCE))
    reaching = {MODULE: [16]}
    own = RecordedTest("tests/recipes/locks/test_a.py::own", 2, False, reaching)
    other = RecordedTest("tests/recipes/jobs/test_b.py::other", 1, False, reaching)
    program = RecordedTest("tests/recipes/locks/test_a.py::program", 3, True, {})
    too_long = replace(own, seconds=9)
    same_coroutine = replace(own, seconds=0.5, lines={MODULE: [18]})
    elsewhere = replace(own, lines={MODULE: [7, 25]})
    other_program = replace(other, starts_programs=True, lines={})
    index = [too_long, elsewhere, other_program, other, program, same_coroutine, own]
    assert choose_tests(index, mutant, 10) == [own, same_coroutine, other, program]


def test_score_leaves_out_a_survivor_only_while_its_judged_change_is_the_same(capsys):
    killed, survivor, *_ = mutants_of(MODULE, SOURCE)
    outcomes = [Outcome(killed, 1, "test"), Outcome(survivor, 1, None)]
    assert not report(outcomes, {(survivor.name, "- another line")})
    assert "killed 1 of 2 mutants" in capsys.readouterr().out
    assert report(outcomes, {(survivor.name, survivor.change())})
    assert "killed 1 of 1 mutants" in capsys.readouterr().out


def test_killed_mutant_that_is_listed_as_equivalent_is_reported_and_not_counted(capsys):
    mutant = next(mutants_of(MODULE, SOURCE))
    report([Outcome(mutant, 1, "test_gate")], {(mutant.name, mutant.change())})
    printed = capsys.readouterr().out
    assert "test_gate fails on it" in printed
    assert "killed 0 of 0 mutants" in printed


def test_test_that_fails_only_once_kills_no_mutant(monkeypatch):
    mutant = next(mutants_of(MODULE, SOURCE))
    flaky, killer = (RecordedTest(f"tests/recipes/locks/{name}", 1, False, {MODULE: [16]}) for name in "ab")
    failures = [flaky.node_id, None, killer.node_id, killer.node_id]
    monkeypatch.setattr(trial, "first_failure", lambda workspace, tests: failures.pop(0))
    assert trial.find_killer(MagicMock(), mutant, [flaky, killer]) == killer.node_id


def test_negated_assignment_expression_is_not_a_valid_mutant():
    mutants = mutants_of(MODULE, "def f():\n    if found := g():\n        return\n")
    assert [(mutant.operator, mutant.compiles()) for mutant in mutants] == [
        ("AddNot", False),
        ("RemoveStatement", True),
    ]


def test_every_judgement_of_equivalence_names_a_module_of_an_area():
    modules = {module for area in AREAS.values() for module in area.modules}
    assert {name.partition(":")[0] for name, _ in read_equivalent()} <= modules


@needs_linux("the supervisor adopts orphaned processes")
@pytest.mark.processes
@pytest.mark.release
def test_campaign_reports_a_killed_mutant_and_a_survivor(tmp_path):
    tested = "outlier_ejection.py:Outliers.report:AddNot:1"
    untested = "transfer.py:Transfer._attempt:ExceptionReplacer:1"
    options = ["--jobs=1", "--seconds=1", "--tests", "tests/recipes/discovery/test_outlier_ejection.py"]
    command = [sys.executable, "-m", "tests.campaigns.mutation", tested, untested, *options]
    environment = os.environ | {"XDG_CACHE_HOME": str(tmp_path)}
    run = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert f"{tested}: killed by tests/recipes/discovery/test_outlier_ejection.py::" in run.stdout, run.stderr
    assert f"{untested}: SURVIVED" in run.stdout
    assert "killed 1 of 2 mutants" in run.stdout
    assert run.returncode == 1
