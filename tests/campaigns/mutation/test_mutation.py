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

from tests.campaigns.catalog import STEPS
from tests.campaigns.mutation import line_index, trial
from tests.campaigns.mutation.__main__ import read_equivalent, report, seed_of, select
from tests.campaigns.mutation.areas import AREAS, OWN_TESTS, ROOT, TEST_PATHS, own_tests, product_modules
from tests.campaigns.mutation.changes import changed_lines, files_written_with
from tests.campaigns.mutation.line_index import RecordedTest, choose_tests
from tests.campaigns.mutation.mutants import mutants_of
from tests.campaigns.mutation.outcomes import Outcome, StoredOutcomes
from tests.campaigns.mutation.probes import Probes
from tests.campaigns.mutation.sample_checkout import GATE, GATE_SOURCE, GATE_TESTS, commit, sample_workspace, write
from tests.campaigns.mutation.workspace import Workspace
from tests.support.platforms import needs_linux
from tests.tools.release_check.fingerprint import git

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


@pytest.fixture
def workspace(tmp_path, monkeypatch) -> Workspace:
    return sample_workspace(tmp_path, monkeypatch)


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


def test_bodies_of_match_statements_are_mutated():
    source = "def f(x):\n    match x:\n        case (\n            1 | 2\n        ):\n            g(\n            )\n"
    source += "        case _ if x:\n            return True\n"
    removed, negated = mutants_of(MODULE, source)
    assert (list(removed.lines), list(negated.lines)) == ([6, 7], [9])
    assert removed.source().startswith(source.replace("g(\n            )", "pass"))
    assert negated.source().startswith(source.replace("True", "False"))


@pytest.mark.parametrize(
    "head",
    [
        "async def f(*args: *Ts):\n    if x:",
        "async def f():\n    async with (\n        a as b,\n        c as d,\n    ):",
        "def f():\n    if x:\n        counts[*labels, 1] += 1",
    ],
)
def test_code_after_other_syntax_that_the_parser_lacks_is_mutated(head):
    *_, mutant = mutants_of(MODULE, f"{head}\n        return True\n")
    assert mutant.name == f"{MODULE}:f:ReplaceTrueWithFalse:1"
    assert mutant.source().startswith(f"{head}\n        return False\n")


def test_every_pattern_of_an_area_names_a_module():
    patterns = [pattern for area in AREAS.values() for pattern in area.patterns]
    assert [pattern for pattern in patterns if not any(ROOT.glob(f"{pattern}.py"))] == []


def test_own_tests_of_every_area_exist_and_are_used_by_default():
    assert [path for path in OWN_TESTS if not (ROOT / path).exists()] == []
    assert [path for path in OWN_TESTS if not path.startswith(tuple(TEST_PATHS))] == []


def test_every_module_has_own_tests_that_are_used_by_default():
    files = line_index.files_below(ROOT, TEST_PATHS)
    for prefixes in set(map(own_tests, product_modules(ROOT))):
        assert any(file.startswith(prefixes) for file in files), prefixes


@pytest.mark.parametrize(
    ("module", "test"),
    [
        ("kvserver/embedded/file_guard.py", "tests/embedded/test_file_guard.py"),
        ("kvserver/cli.py", "tests/kvserver/test_cli.py"),
        ("recipes/_core/backlogs/limit.py", "tests/recipes/backlogs/test_crowded_store.py"),
        ("recipes/pubsub/retention.py", "tests/recipes/backlogs/test_crowded_store.py"),
        ("kvserver/web/jsonpb.py", "tests/kvserver/web/test_jsonpb.py"),
        ("recipes/ctl/admin/declarations.py", "tests/recipes/ctl/admin/test_cron.py"),
    ],
)
def test_own_tests_include_those_written_for_the_module(module, test):
    assert (ROOT / module).exists()
    assert (ROOT / test).exists()
    assert test.startswith(own_tests(module))


@pytest.mark.processes
def test_lines_are_recorded_for_each_passing_test_and_its_child_processes(workspace, monkeypatch):
    def recorded_lines() -> dict[str, list[int]]:
        mutants = list(mutants_of(GATE, (workspace.root / GATE).read_text()))
        index = line_index.load(workspace, ["tests/recipes"], mutants, jobs=1)
        return {test.node_id.partition("::")[2]: test.lines[GATE] for test in index}

    record = MagicMock(wraps=line_index._record)
    monkeypatch.setattr(line_index, "_record", record)
    assert recorded_lines() == {"test_one": [8], "test_zero": [8, 9, 10], "test_killed_child": [14, 15]}

    # Only the file that executed the edited function runs again. The other file's lines move with their function.
    write(workspace.root, {GATE: GATE_SOURCE.replace("    try:", "    number = abs(number)\n    try:")})
    assert recorded_lines() == {"test_one": [9], "test_zero": [9, 10, 11], "test_killed_child": [15, 16]}
    assert [call.args[1] for call in record.call_args_list] == [list(GATE_TESTS), ["tests/recipes/test_divide.py"]]


def test_lines_are_recorded_again_for_an_edited_test_file_or_for_its_slow_tests(workspace, monkeypatch):
    files = list(GATE_TESTS)
    elsewhere, nearby = next(mutants_of(MODULE, SOURCE)), next(mutants_of(GATE, GATE_SOURCE))
    record = MagicMock(return_value={})
    monkeypatch.setattr(line_index, "_record", record)
    line_index.load(workspace, files, [elsewhere], jobs=1)
    line_index.load(workspace, files, [elsewhere], jobs=1)
    assert record.call_count == 1

    # A run with some of the files must not make the records of the others look current.
    line_index.load(workspace, files[:1], [nearby], jobs=1)
    line_index.load(workspace, files, [nearby], jobs=1)
    line_index.load(workspace, files, [elsewhere], jobs=1)
    write(workspace.root, {files[0]: ""})
    line_index.load(workspace, files, [nearby], jobs=1)
    recorded = [(call.args[1], call.kwargs["with_slow"]) for call in record.call_args_list]
    assert recorded == [(files, False), (files[:1], True), (files[1:], True), (files[:1], True)]


@pytest.mark.processes
def test_probes_are_removed_after_the_recording(workspace):
    def has_probes() -> bool:
        program = "from recipes import gate; print('__marks__' in vars(gate))"
        return subprocess.check_output([sys.executable, "-c", program], cwd=workspace.root, text=True) == "True\n"

    with Probes(workspace.root).installed():
        assert has_probes()
    assert not has_probes()


@pytest.mark.processes
def test_file_that_cannot_be_imported_fails_its_own_first_test(workspace):
    write(workspace.root, {GATE: "raise ValueError"})
    names = ["tests/recipes/test_sign.py::test_killed_child", "tests/recipes/test_divide.py::test_one"]
    assert trial.first_failure(workspace, [RecordedTest(name, 0, {}) for name in names]) == names[1]


@pytest.mark.processes
def test_test_that_no_longer_exists_does_not_fail(workspace):
    assert trial.first_failure(workspace, [RecordedTest("tests/recipes/test_sign.py::test_gone", 0, {})]) is None


@pytest.mark.parametrize(
    ("edited", "is_kill_kept", "is_survival_kept"),
    [
        ("tests/equivalent.toml", True, True),
        ("tests/recipes/test_sign.py", True, False),
        ("tests/recipes/test_divide.py", False, False),
        ("recipes/other.py", False, False),
    ],
)
def test_stored_outcome_holds_until_its_inputs_change(workspace, edited, is_kill_kept, is_survival_kept):
    killed, survivor, untried, *_ = mutants_of(GATE, GATE_SOURCE)
    test = RecordedTest("tests/recipes/test_divide.py::test_one", 1, {})
    kill, survival = Outcome(killed, 1, test.node_id), Outcome(survivor, 1, None)
    StoredOutcomes(workspace).add(kill, [test])
    StoredOutcomes(workspace).add(survival, [test])
    write(workspace.root, {edited: "# edited"})
    stored = StoredOutcomes(workspace)
    assert stored.find(killed, [test]) == (kill if is_kill_kept else None)
    assert stored.find(survivor, [test]) == (survival if is_survival_kept else None)
    assert stored.find(survivor, [test, replace(test, node_id="another")]) is None
    assert stored.find(untried, [test]) is None


@pytest.mark.processes
def test_changes_include_commits_edits_and_new_files_but_not_moves_or_deletions(tmp_path):
    base = commit(
        tmp_path, {GATE: "a\nb\nc\nd\n", "recipes/old.py": SOURCE, "recipes/cut.py": "x\ny\n", "tests/test_old.py": ""}
    )
    other_branch = commit(tmp_path, {GATE: "A\nb\nc\nd\n"})
    git(tmp_path, "checkout", "-q", base)
    (tmp_path / "recipes/old.py").rename(tmp_path / "recipes/moved.py")
    commit(
        tmp_path,
        {GATE: "a\nB\nB\nc\nd\n", "recipes/cut.py": "x\n", "recipes/windows.py": "w\n", "tests/test_b.py": "b"},
    )
    write(tmp_path, {GATE: "a\nB\nB\nc\nD\n", "kvserver/new.py": "m\nn", "tests/test_new.py": ""})
    assert changed_lines(tmp_path, base) == {GATE: {2, 3, 5}, "kvserver/new.py": {1, 2}}
    assert changed_lines(tmp_path, other_branch) == changed_lines(tmp_path, base)
    assert files_written_with(tmp_path, GATE, range(2, 4)) == {"tests/test_b.py", "tests/test_new.py"}
    assert files_written_with(tmp_path, GATE, range(5, 6)) == {"tests/test_new.py"}
    assert files_written_with(tmp_path, "kvserver/new.py", range(1, 2)) == {"tests/test_new.py"}
    with pytest.raises(SystemExit, match="cannot compare with 'unknown'"):
        changed_lines(tmp_path, "unknown")


def test_sample_of_a_change_has_only_the_changed_statements_of_a_module_outside_the_areas(tmp_path, monkeypatch):
    write(tmp_path, {GATE: GATE_SOURCE})
    monkeypatch.setattr("tests.campaigns.mutation.__main__.ROOT", tmp_path)
    assert {mutant.lines.start for mutant in select([""], 100, 0, {GATE: {1, 9, 15}})} == {9, 15}
    assert select([""], 100, 0, {GATE: {1}}) == []
    with pytest.raises(SystemExit, match="No mutant matches locks"):
        select(["locks"], 100, 0, {GATE: {9}})


def test_sample_depends_only_on_its_seed(monkeypatch):
    monkeypatch.setattr("tests.campaigns.mutation.__main__.MODULES", {MODULE: AREAS["locks"]})
    samples = [select(["locks"], 5, seed) for seed in (1, 1, 2)]
    assert samples[0] == samples[1] != samples[2]


@pytest.mark.processes
def test_each_commit_and_each_uncommitted_test_draws_another_sample(tmp_path, monkeypatch):
    def sample() -> tuple[str, ...]:
        return tuple(mutant.name for mutant in select(["locks"], 5, seed_of(tmp_path)))

    monkeypatch.setattr("tests.campaigns.mutation.__main__.MODULES", {MODULE: AREAS["locks"]})
    commit(tmp_path, GATE_TESTS)
    first = sample()
    # Judging a survivor as equivalent must not replace the sample.
    write(tmp_path, {"tests/equivalent.toml": "# judged"})
    assert sample() == first
    commit(tmp_path, {})
    second = sample()
    write(tmp_path, {"tests/recipes/test_survivor.py": "def test_survivor(): pass"})
    assert len({first, second, sample()}) == 3


def test_release_does_not_choose_the_seed():
    (step,) = (step for step in STEPS if "tests.campaigns.mutation" in step.command)
    assert "--seed" not in step.command


def test_tests_that_reach_a_mutant_are_chosen_nearest_and_quickest_first_within_the_time():
    mutant = next(mutants_of(MODULE, SOURCE))
    reaching = {MODULE: [16]}
    named = RecordedTest("tests/recipes/locks/test_multilock.py::named", 3, reaching)
    committed = RecordedTest("tests/recipes/jobs/test_c.py::committed", 2, reaching)
    own = RecordedTest("tests/recipes/locks/test_a.py::own", 2, reaching)
    other = RecordedTest("tests/recipes/jobs/test_b.py::other", 1, reaching)
    too_long = replace(own, node_id=f"{own.file}::too_long", seconds=4)
    elsewhere = replace(own, node_id=f"{own.file}::elsewhere", lines={MODULE: [7, 25]})
    index = [too_long, elsewhere, other, own, named, committed]
    assert choose_tests(index, mutant, 10, frozenset({committed.file})) == [committed, named, own, other]


def test_every_chosen_test_runs_once_on_a_survivor_with_the_likeliest_files_first(monkeypatch):
    tests = [RecordedTest(f"tests/test_{number}.py::test", 1, {}) for number in range(12)]
    first_failure = MagicMock(return_value=None)
    monkeypatch.setattr(trial, "first_failure", first_failure)
    assert trial.find_killer(MagicMock(), next(mutants_of(MODULE, SOURCE)), tests) is None
    assert [call.args[1] for call in first_failure.call_args_list] == [tests[:2], tests[2:10], tests[10:]]


def test_score_leaves_out_a_survivor_only_while_its_judged_change_is_the_same(capsys):
    killed, survivor, *_ = mutants_of(MODULE, SOURCE)
    both = [Outcome(killed, 1, "test"), Outcome(survivor, 1, None)]
    assert not report(both, {(survivor.name, "- another line")})
    assert "killed 1 of 2 mutants" in capsys.readouterr().out
    assert report(both, {(survivor.name, survivor.change())})
    assert "killed 1 of 1 mutants" in capsys.readouterr().out


def test_killed_mutant_that_is_listed_as_equivalent_is_reported_and_not_counted(capsys):
    mutant = next(mutants_of(MODULE, SOURCE))
    report([Outcome(mutant, 1, "test_gate")], {(mutant.name, mutant.change())})
    printed = capsys.readouterr().out
    assert "test_gate fails on it" in printed
    assert "killed 0 of 0 mutants" in printed


def test_test_that_fails_only_once_kills_no_mutant(monkeypatch):
    mutant = next(mutants_of(MODULE, SOURCE))
    flaky, killer = (RecordedTest(f"tests/recipes/locks/{name}", 1, {MODULE: [16]}) for name in "ab")
    failures = [flaky.node_id, None, killer.node_id, killer.node_id]
    monkeypatch.setattr(trial, "first_failure", lambda workspace, tests: failures.pop(0))
    assert trial.find_killer(MagicMock(), mutant, [flaky, killer]) == killer.node_id


def test_negated_assignment_expression_is_not_a_valid_mutant():
    mutants = mutants_of(MODULE, "def f():\n    if found := g():\n        return\n")
    assert [(mutant.operator, mutant.compiles()) for mutant in mutants] == [
        ("AddNot", False),
        ("RemoveStatement", True),
    ]


def test_every_judgement_of_equivalence_names_a_module_of_the_product():
    modules = set(product_modules(ROOT))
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
