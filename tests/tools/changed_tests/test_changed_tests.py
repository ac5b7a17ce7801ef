"""``make test-changed`` runs the tests that can notice an edit, and says where its index cannot answer."""

from __future__ import annotations

import ast

import pytest

pytest.importorskip("cosmic_ray")
pytest.importorskip("fcntl")

from tests.campaigns.mutation import line_index
from tests.campaigns.mutation.probes import functions, probes_of
from tests.campaigns.mutation.sample_checkout import GATE, GATE_SOURCE, GATE_TESTS, commit, sample_workspace, write
from tests.tools.changed_tests.__main__ import print_selection, run
from tests.tools.changed_tests.differences import Differences
from tests.tools.changed_tests.selection import select
from tests.tools.release_check.syntax import remove_docstrings

pytestmark = pytest.mark.slow

DIVIDE, SIGN = FILES = list(GATE_TESTS)

SOURCE = """import os
LIMIT = 1
class Gate:
    def open(self, size=1):
        'Open it.'
        if size:
            first()
            second()
        try:
            third()
        except OSError:
            fourth()
    def close(self):
        fifth()
"""
OPEN = {6, 7, 8, 9, 10, 11, 12}


@pytest.mark.parametrize(
    ("old", "new", "lines"),
    [
        ("'Open it.'", "'Open the gate.'  # A comment.", set()),
        ("second()", "other()", {8}),
        ("            second()\n", "", {8}),
        ("second()", "other()\n            second()", {8}),
        ("second()", "second()\n            other()", {8}),
        ("second()", "second()\n        else:\n            other()", {6}),
        ("            second()", "        second()", {8, 9}),
        ("if size", "if not size", {6}),
        ("OSError", "ValueError", {9}),
        ("fourth()", "other()", {12}),
        ("size=1", "size=2", OPEN),
        ("def close", "def shut", {*OPEN, 14}),
        ("LIMIT = 1", "LIMIT = 2", {*OPEN, 14}),
        ("class Gate", "@final\nclass Gate", {*OPEN, 14}),
        ("import os", "import posix as os", {*OPEN, 14}),
    ],
)
def test_edit_affects_the_statements_where_the_versions_part(old, new, lines):
    differences = Differences()
    differences.add(GATE, SOURCE, SOURCE.replace(old, new))
    tree = ast.parse(SOURCE)
    remove_docstrings(tree)
    probes = [probe for name, node in functions(GATE, tree).items() for probe in probes_of(name, node).values()]
    assert {probe.lines.start for probe in probes if differences.affects(probe.name)} == lines


def test_new_import_for_an_edited_function_does_not_select_the_whole_module():
    differences = Differences()
    differences.add(GATE, SOURCE, "import sys\n" + SOURCE.replace("fifth", "sys.exit"))
    assert (differences.functions, differences.modules) == ({f"{GATE}:Gate.close"}, set())


def test_import_from_another_place_selects_the_whole_module_beside_an_edited_function():
    differences = Differences()
    differences.add(GATE, SOURCE, SOURCE.replace("import os", "import posix as os").replace("fifth", "other"))
    assert differences.modules == {GATE}


def node_ids(selection):
    return {file: list(tests) for file, tests in selection.tests.items()}


class Checkout:
    """A committed checkout whose tests all pass."""

    def __init__(self, workspace):
        self.workspace = workspace
        self.root = workspace.root
        passing = GATE_TESTS[DIVIDE].replace("divide(2) == 2", "divide(2) == 0.5").replace("test_failure", "test_two")
        self.base = commit(self.root, {DIVIDE: passing, ".gitignore": "__pycache__\n.pytest_cache\n_probe_map.py"})

    def record(self):
        line_index.refresh(self.workspace, FILES, jobs=1)

    def edit(self, old, new):
        write(self.root, {GATE: GATE_SOURCE.replace(old, new)})

    def select(self):
        return select(self.root, self.base, FILES)


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    return Checkout(sample_workspace(tmp_path, monkeypatch))


@pytest.mark.processes
@pytest.mark.parametrize("is_recorded_first", [True, False])
def test_planted_bug_fails_whether_the_index_was_recorded_before_or_after_it(checkout, capfd, is_recorded_first):
    if is_recorded_first:
        checkout.record()
    checkout.edit("return 0", "return 7")
    if not is_recorded_first:
        checkout.record()
    selection = checkout.select()
    assert (node_ids(selection), selection.stale, selection.unmapped) == ({DIVIDE: [f"{DIVIDE}::test_zero"]}, [], [])
    assert run(checkout.root, selection) == pytest.ExitCode.TESTS_FAILED
    assert f"FAILED {DIVIDE}::test_zero" in capfd.readouterr().out


@pytest.mark.processes
def test_only_the_chosen_tests_run_and_one_that_hangs_fails(checkout, capfd):
    checkout.record()
    checkout.edit("return 0", "return 1 - 1")
    assert run(checkout.root, checkout.select()) == 0
    assert "1 passed in" in capfd.readouterr().out

    checkout.edit("return 0", "import signal; signal.pause()")
    selector = checkout.root / "tests/campaigns/mutation/selector.py"
    selector.write_text(selector.read_text().replace("HANG_SECONDS_MIN = 15", "HANG_SECONDS_MIN = 0.1"))
    assert run(checkout.root, checkout.select()) == pytest.ExitCode.TESTS_FAILED
    assert "Timeout" in capfd.readouterr().out


@pytest.mark.processes
def test_file_that_could_not_be_imported_during_the_recording_runs(checkout):
    checkout.edit("def divide", "def renamed")
    checkout.record()
    assert run(checkout.root, checkout.select()) != 0


@pytest.mark.processes
def test_child_process_counts_and_a_comment_does_not(checkout):
    checkout.record()
    checkout.edit("number > 0", "number >= 0")
    assert node_ids(checkout.select()) == {SIGN: [f"{SIGN}::test_killed_child"]}
    checkout.edit('inverse."""', 'reciprocal."""\n    # A comment.')
    selection = checkout.select()
    assert (node_ids(selection), selection.stale, selection.unmapped) == ({}, [], [])


@pytest.mark.processes
def test_changes_that_the_index_cannot_map_are_named(checkout, capsys):
    checkout.record()
    checkout.edit("return -1", "return -2")
    write(checkout.root, {"recipes/page.html": "", "recipes/limits.py": "LIMIT = 1", "tests/docs/test_new.py": ""})
    selection = checkout.select()
    assert node_ids(selection) == {"tests/docs/test_new.py": ["tests/docs/test_new.py"]}
    print_selection(selection)
    assert capsys.readouterr().out.splitlines()[1:4] == [
        f"Not mapped: No recorded test executes the change in {GATE}:sign.",
        "Not mapped: recipes/page.html is not in the index.",
        "Not mapped: recipes/limits.py differs outside its existing functions. Only its functions' tests run.",
    ]


@pytest.mark.processes
def test_index_is_stale_after_other_commits_until_it_is_refreshed(checkout, capsys):
    checkout.record()
    committed = GATE_SOURCE.replace("1 / number", "1.0 / number")
    checkout.base = commit(checkout.root, {GATE: committed, SIGN: GATE_TESTS[SIGN] + "\n"})
    write(checkout.root, {GATE: committed.replace("return 0", "return 0.0")})
    selection = checkout.select()
    print_selection(selection)
    assert "The index is stale for 2 test files" in capsys.readouterr().out
    assert (len(selection.tests[DIVIDE]), node_ids(selection)[SIGN]) == (3, [SIGN])

    checkout.record()
    selection = checkout.select()
    assert (node_ids(selection), selection.stale) == ({DIVIDE: [f"{DIVIDE}::test_zero"]}, [])


@pytest.mark.processes
def test_edited_test_file_runs_with_those_that_import_from_it(checkout):
    checkout.base = commit(checkout.root, {SIGN: "from tests.recipes.test_divide import divide\n" + GATE_TESTS[SIGN]})
    checkout.record()
    write(checkout.root, {DIVIDE: GATE_TESTS[DIVIDE]})
    assert node_ids(checkout.select()) == {DIVIDE: [DIVIDE], SIGN: [SIGN]}


@pytest.mark.processes
def test_deleted_module_selects_the_tests_that_executed_it(checkout):
    checkout.record()
    (checkout.root / GATE).unlink()
    assert list(checkout.select().tests) == FILES
