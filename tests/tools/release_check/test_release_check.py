"""A release counts as checked only if every step has passed on its code, and the tables show what was reported."""

from __future__ import annotations

import ast
import re
import shlex
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from kvserver import __version__
from tests.campaigns.__main__ import CHOICES
from tests.campaigns.catalog import BENCHMARKS, CAMPAIGNS, STEPS
from tests.support.platforms import needs_linux
from tests.tools.release_check.__main__ import check_release, run
from tests.tools.release_check.fingerprint import RESULTS_FILE, fingerprint, git
from tests.tools.release_check.pages import TABLES, Table, render
from tests.tools.release_check.results import Attempt, Results
from tests.tools.release_check.runner import LOGS
from tests.tools.release_check.step import EVERYTHING, ROOT, Lane, Step, split_command

pytestmark = [pytest.mark.slow, pytest.mark.processes, needs_linux("the campaigns")]

PASS = "print('Summary: fine')"

INPUTS = {each.name: each.inputs for each in STEPS}
WITHOUT_RECIPES = {"raft", "replicas", "sim", "sim-mutants", "forming", "forming-mutants", "fuzz"}


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A repository with a product, a page and no results."""
    root = tmp_path / "checkout"
    files = {
        RESULTS_FILE: "{}",
        "pyproject.toml": "",
        ".gitignore": "build/",
        "page.md": "before\n<!-- check results -->\nold figure\n<!-- end -->\nafter\n",
    }
    (root / RESULTS_FILE).parent.mkdir(parents=True)
    for name, text in files.items():
        (root / name).write_text(text)
    git(root, "init", "--quiet")
    commit(root)
    return root


def commit(root: Path) -> None:
    git(root, "add", ".")
    git(root, "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--no-gpg-sign", "-m", "test")


def step(name: str, code: str = PASS, **options) -> Step:
    return Step(name, name, shlex.join(["python", "-c", code]), **options)


def table(*steps: Step) -> Table:
    return Table("page.md", "| guarantee | campaign | result |", list(steps))


def check(root: Path, *steps: Step) -> int:
    return check_release(root, list(steps), list(steps), [table(*steps)])


def attempt_counts(root: Path, *steps: Step) -> list[int]:
    return [len(Results(root).attempts(each)) for each in steps]


def add_old_pass(root: Path, step: Step) -> None:
    Results(root).add(step, Attempt(step.command, "", "0.1", "aaa", "2020-01-01", "a laptop", True, "old figure", 1))


def test_check_continues_after_a_failure_and_then_repeats_only_that_step(root: Path) -> None:
    steps = step("broken", f"open('build/repaired'); {PASS}"), step("sound")
    assert check(root, *steps) == 1
    assert attempt_counts(root, *steps) == [1, 1]
    (root / "build/repaired").touch()
    assert check(root, *steps) == 0
    assert attempt_counts(root, *steps) == [2, 1]
    assert "| fine (after 1 failed attempt) |\n| sound | `sound` | fine |" in (root / "page.md").read_text()
    assert "FileNotFoundError" in (root / LOGS / "broken.failed.log").read_text()


def test_a_pass_counts_in_another_clone_until_its_inputs_change(root: Path, tmp_path: Path) -> None:
    steps = step("quick", inputs=EVERYTHING), step("long")
    assert check(root, *steps) == 0
    commit(root)
    git(tmp_path, "clone", "--quiet", str(root), "clone")
    clone = tmp_path / "clone"
    for edited, counts in [("build/ignored", [1, 1]), ("README.md", [2, 1]), ("pyproject.toml", [3, 2])]:
        (clone / edited).parent.mkdir(exist_ok=True)
        (clone / edited).write_text("edited")
        assert check(clone, *steps) == 0
        assert attempt_counts(clone, *steps) == counts


def test_an_edit_of_the_product_during_a_step_makes_it_stale(root: Path) -> None:
    assert check(root, step("edit", f"open('pyproject.toml', 'w').write('edited'); {PASS}")) == 1


def test_a_check_of_some_steps_does_not_pass_the_release(root: Path) -> None:
    steps = [step("chosen"), step("other")]
    assert check_release(root, steps, steps[:1], []) == 1
    assert attempt_counts(root, *steps) == [1, 0]


def test_all_missing_programs_are_named_before_any_step_runs(root: Path) -> None:
    steps = step("first"), step("second", needs=("git", "absent-a")), step("third", needs=("absent-a", "absent-b"))
    with pytest.raises(SystemExit, match=r"missing:\n.*absent-a, for second, third\n.*absent-b, for third\n"):
        check(root, *steps)
    assert attempt_counts(root, *steps) == [0, 0, 0]


def test_only_an_expected_skip_is_a_pass(root: Path) -> None:
    (root / "test_it.py").write_text("import pytest\ndef test_a(): pass\ndef test_b(): pytest.skip('no Go: here')")
    suite = Step("suite", "", "python -m pytest -q -ra --disable-plugin-autoload test_it.py")
    assert check(root, suite) == 1
    assert Results(root).describe(suite) == "skipped tests unexpectedly: no Go: here"
    assert check(root, replace(suite, expected_skips=("no Go",))) == 0


def test_variables_that_select_tests_do_not_reach_a_step(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = {"ONLY", "MAKEFLAGS", "PYTEST_ADDOPTS", "TESTS_ETCD"}
    for name in names:
        monkeypatch.setenv(name, "less")
    assert check(root, step("clean", f"import os; assert {names}.isdisjoint(os.environ); {PASS}")) == 0


def test_lanes_run_in_parallel_and_only_after_the_steps_that_run_alone(root: Path) -> None:
    # Opening a named pipe blocks until its other end is opened.
    after_alone = f"assert 'alone' in open({RESULTS_FILE!r}).read()"
    steps = (
        step("reader", f"{after_alone}; open('build/pipe'); {PASS}", lane=Lane.BUSY, timeout_seconds=60),
        step("alone", f"import os; os.mkfifo('build/pipe'); {PASS}"),
        step("writer", f"{after_alone}; open('build/pipe', 'w'); {PASS}", lane=Lane.WAITING, timeout_seconds=60),
    )
    assert check(root, *steps) == 0


def test_a_table_names_its_version_once_and_marks_the_exceptions(root: Path) -> None:
    steps = step("kept"), step("also kept"), step("new", "print('Summary:', 6 * 7, 'a|b'); print('noise')")
    for each in steps:
        add_old_pass(root, each)
    run(root, [steps[2]], [table(*steps)])
    page = (root / "page.md").read_text()
    assert "Version 0.1 was tested on 2020-01-01, on a laptop." in page
    assert page.count("| old figure |") == 2
    assert page.endswith(f"| 42 a\\|b (on {__version__}) |\n\n<!-- end -->\nafter\n")
    assert (root / LOGS / "new/output.log").read_text() == "Summary: 42 a|b\nnoise\n"


@pytest.mark.parametrize(
    ("broken", "shown"),
    [
        (step("broken", f"{PASS}; exit(3)"), "failed with exit status 3"),
        (step("broken", "pass"), "skipped: it reported no result"),
        (step("broken", "import signal; signal.pause()", timeout_seconds=0.1), "timed out"),
    ],
)
def test_a_failure_replaces_the_older_figure(root: Path, broken: Step, shown: str) -> None:
    add_old_pass(root, broken)
    assert check(root, broken) == 1
    page = (root / "page.md").read_text()
    assert f"| **{shown}** |" in page
    assert "old figure" not in page


def test_a_changed_command_inherits_no_result(root: Path) -> None:
    assert check(root, step("resized", f"{PASS}; 10")) == 0
    resized = step("resized", f"{PASS}; 1000")
    assert Results(root).remaining([resized]) == [resized]
    assert "| **not run** |" in render(table(resized), Results(root))


@pytest.mark.parametrize("ending", ["signal.pause()", "os.kill(os.getpid(), signal.SIGKILL)"])
def test_a_killed_campaign_leaves_no_daemon(ending: str) -> None:
    start_daemon = "print(subprocess.Popen(['sleep', '600'], start_new_session=True).pid, flush=True)"
    code = f"import os, signal, subprocess; {start_daemon}; {ending}"
    command = [sys.executable, "-m", "tests.tools.release_check.supervisor", sys.executable, "-c", code]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as supervisor:
        assert supervisor.stdout is not None
        daemon = int(supervisor.stdout.readline())
    assert supervisor.returncode != 0
    assert not Path(f"/proc/{daemon}").exists()


@pytest.mark.parametrize("shown", TABLES, ids=lambda shown: shown.page)
def test_the_pages_show_the_stored_results(shown: Table) -> None:
    assert render(shown, Results(ROOT)) in (ROOT / shown.page).read_text(), "make pages"


def test_make_campaign_knows_every_name_on_the_trust_page() -> None:
    names = set(re.findall(r"\| `([\w-]+)` \|", (ROOT / "docs/trust.md").read_text()))
    assert {"healing", "soak", "kubernetes"} <= names <= set(CHOICES["campaign"])


@pytest.mark.parametrize("steps", [STEPS, CAMPAIGNS, BENCHMARKS], ids=["release", "campaign", "bench"])
def test_each_step_has_its_own_name(steps: list[Step]) -> None:
    assert len({each.name for each in steps}) == len(steps)


@pytest.mark.parametrize(
    ("edited", "repeated"),
    [
        ("recipes/locks/lock.py", set()),
        ("kvserver/raft/core.py", WITHOUT_RECIPES),
        ("kvserver/mvcc/store.py", WITHOUT_RECIPES - {"raft"}),
        ("kvserver/__init__.py", WITHOUT_RECIPES - {"raft"}),
        ("pyproject.toml", WITHOUT_RECIPES - {"raft"}),
        ("tests/campaigns/raft_explorer/invariants.py", {"raft"}),
    ],
)
def test_an_edit_repeats_only_the_server_campaigns_that_it_can_affect(
    root: Path, edited: str, repeated: set[str]
) -> None:
    before = {name: fingerprint(root, INPUTS[name]) for name in WITHOUT_RECIPES}
    (root / edited).parent.mkdir(parents=True, exist_ok=True)
    (root / edited).write_text("edited")
    assert {name for name in before if fingerprint(root, INPUTS[name]) != before[name]} == repeated


# The prompt is escaped, because the project's own doctests would otherwise expect to run this example.
DOCUMENTED = '''"""A module."""
LIMIT = 5
"""A constant."""
def double(number):
    """Return twice a number.

    \x3e>> double(1)
    2
    """
    # A comment.
    return 2 * number if number else "none"
'''


@pytest.mark.parametrize(
    ("old", "new", "changes_behaviour"),
    [
        ("A module.", "A module\\nof two lines.", False),
        ("A constant.", "The limit.", False),
        ("Return twice", "Double", False),
        ("# A comment.", "# Another\n    # comment.", False),
        ("2 * number", "(2*number)", False),
        ("2 * number", "3 * number", True),
        ('"none"', '"zero"', True),
        ("LIMIT = 5", "LIMIT = 6", True),
        ("double(1)", "double(2)", True),
        ("    2\n", "    3\n", True),
    ],
)
def test_rewording_repeats_only_the_steps_that_read_docstrings(root: Path, old, new, changes_behaviour) -> None:
    long_check = step("long", inputs=("module.py",))
    docs = step("docs", inputs=("module.py",), reads_docstrings=True)
    (root / "module.py").write_text(DOCUMENTED)
    assert check(root, long_check, docs) == 0
    (root / "module.py").write_text(DOCUMENTED.replace(old, new))
    assert Results(root).remaining([long_check, docs]) == ([long_check, docs] if changes_behaviour else [docs])


def test_only_quick_steps_read_docstrings() -> None:
    assert {each.name for each in STEPS if each.reads_docstrings} == {"lint", "docs", "proxies", "test"}


def test_all_other_steps_depend_on_the_recipes() -> None:
    assert {name for name, inputs in INPUTS.items() if {"recipes", "."}.isdisjoint(inputs)} == WITHOUT_RECIPES


def test_every_input_exists() -> None:
    assert {path for inputs in INPUTS.values() for path in inputs if not (ROOT / path).exists()} == set()


@pytest.fixture(scope="module")
def import_graph():
    # Import here, because the main suite also collects this file in an environment without grimp.
    import grimp

    return grimp.build_graph("kvserver", "tests", include_external_packages=True, cache_dir=None)


def imported_modules(graph, package: str) -> set[str]:
    """Return the modules that a campaign can import, also inside functions, and their parent packages."""
    # The search starts at every module of the campaign, because the fuzzer imports its targets by name.
    waiting = {module for module in graph.find_descendants(package) if ".test_" not in module}
    found = set()
    while waiting:
        module = waiting.pop()
        found.add(module)
        waiting |= {module.rsplit(".", 1)[0], *graph.find_modules_directly_imported_by(module)} - found
    return found


def is_only_the_version(file: str) -> bool:
    _docstring, *statements = ast.parse((ROOT / file).read_text()).body
    return list(map(ast.unparse, statements)) == [
        "from __future__ import annotations",
        f"__version__ = {__version__!r}",
    ]


@pytest.mark.parametrize("name", sorted(WITHOUT_RECIPES))
def test_the_inputs_of_a_server_campaign_cover_all_that_it_imports(import_graph, name: str) -> None:
    _python, _flag, package, *_ = split_command(CHOICES["campaign"][name].command)
    uncovered = set()
    for module in imported_modules(import_graph, package) - sys.stdlib_module_names:
        path = module.replace(".", "/")
        sources = [file for file in (f"{path}.py", f"{path}/__init__.py") if (ROOT / file).exists()]
        # A module without a source here belongs to a dependency, whose version the constraints decide.
        file = Path(sources[0] if sources else ".ci/constraints.txt")
        if not any(map(file.is_relative_to, INPUTS[name])):
            uncovered.add(file.as_posix())
    # Importing any part of kvserver runs this file, but only kvserver/version.py reads the version from it.
    if is_only_the_version("kvserver/__init__.py"):
        uncovered.discard("kvserver/__init__.py")
    assert uncovered == set(), "add these to the step's inputs in tests/campaigns/catalog.py, or do not import them"
