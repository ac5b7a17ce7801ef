"""A release counts as checked only if every step has passed on its code, and the tables show what was reported."""

from __future__ import annotations

import re
import shlex
import shutil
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
from tests.tools.release_check.fingerprint import RESULTS_FILE, files_of_step, fingerprint_of_step, git
from tests.tools.release_check.pages import TABLES, Table, render
from tests.tools.release_check.results import Attempt, Results
from tests.tools.release_check.runner import LOGS
from tests.tools.release_check.step import EVERYTHING, ROOT, Lane, Stage, Step, split_command

pytestmark = [pytest.mark.slow, pytest.mark.processes, needs_linux("the campaigns")]

PASS = "print('Summary: fine')"

BY_NAME = {each.name: each for each in STEPS}
SIMULATIONS = {"raft", "replicas", "sim", "sim-mutants", "forming", "forming-mutants", "fuzz"}
WITHOUT_RECIPES = SIMULATIONS | {"robustness", "kills"}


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


@pytest.mark.parametrize("failing", [Stage.QUICK, Stage.SUITES])
def test_a_stage_starts_only_after_the_earlier_stages_have_passed(root: Path, failing: Stage) -> None:
    campaign = step("campaign")
    broken = step("broken", f"open('build/repaired'); {PASS}", stage=failing)
    suite = step("suite", stage=Stage.SUITES)
    assert check(root, campaign, broken, suite) == 1
    assert attempt_counts(root, campaign, broken, suite) == [0, 1, int(failing is Stage.SUITES)]
    (root / "build/repaired").touch()
    assert check(root, campaign, broken, suite) == 0
    assert attempt_counts(root, campaign, broken, suite) == [1, 2, 1]


def test_no_campaign_starts_if_the_suites_passed_on_different_code(root: Path) -> None:
    first = step("first", stage=Stage.QUICK)
    second = step("second", f"open('edited', 'w'); {PASS}", stage=Stage.SUITES)
    steps = replace(first, inputs=EVERYTHING), second, step("campaign")
    assert check(root, *steps) == 1
    assert attempt_counts(root, *steps) == [1, 1, 0]


@pytest.mark.parametrize("stage", [Stage.QUICK, Stage.SUITES])
def test_a_chosen_campaign_waits_for_suites_that_were_not_chosen(root: Path, capsys, stage: Stage) -> None:
    steps = [step("suite", stage=stage), step("campaign")]
    assert check_release(root, steps, steps[1:], []) == 1
    assert attempt_counts(root, *steps) == [0, 0]
    assert capsys.readouterr().out.count("No further step starts until these have passed: suite.") == 1


def test_lint_and_every_pytest_suite_come_before_the_campaigns() -> None:
    early = re.compile(r"make (lint|test)|python -m (pytest|tests\.platforms)")
    assert {each.name for each in STEPS if early.match(each.command) and each.stage is Stage.CAMPAIGNS} == set()


def test_all_missing_programs_are_named_before_any_step_runs(root: Path) -> None:
    first = step("first", stage=Stage.QUICK)
    steps = first, step("second", needs=("git", "absent-a")), step("third", needs=("absent-a", "absent-b"))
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


@pytest.fixture(scope="module")
def copy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A repository with a copy of the server and of the tests."""
    copy = tmp_path_factory.mktemp("copy")
    for name in ("kvserver", "tests", ".ci"):
        shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", copy)
    git(copy, "init", "--quiet")
    return copy


def server_fingerprints(root: Path) -> dict[str, str]:
    return {name: fingerprint_of_step(root, BY_NAME[name]) for name in WITHOUT_RECIPES}


@pytest.fixture(scope="module")
def unedited(copy: Path) -> dict[str, str]:
    return server_fingerprints(copy)


SERVERS = {"robustness", "kills"}


@pytest.mark.parametrize(
    ("edited", "old", "new", "repeated"),
    [
        ("kvserver/raft/core.py", "\nclass ", "\nEDITED = 1\nclass ", WITHOUT_RECIPES),
        ("kvserver/limits.py", "RAFT_PENDING_READS_MAX = ", "RAFT_PENDING_READS_MAX = 1 + ", WITHOUT_RECIPES),
        ("kvserver/limits.py", "HTTP_DRAIN_BYTES_MAX = ", "HTTP_DRAIN_BYTES_MAX = 1 + ", SERVERS | {"fuzz"}),
        ("kvserver/__init__.py", '__version__ = "', '__version__ = "1', set()),
        ("pyproject.toml", 'version = "', 'version = "1', set()),
        ("kvserver/api/watch.py", "\nclass ", "\nEDITED = 1\nclass ", SERVERS),
        (".ci/constraints.txt", "protobuf==", "protobuf==1", WITHOUT_RECIPES - {"raft"}),
        ("tests/campaigns/raft_explorer/invariants.py", "\ndef ", "\nEDITED = 1\ndef ", {"raft"}),
        ("tests/compatibility/foreign/robustness/run_test.go", "package ", "package edited", {"robustness"}),
    ],
)
def test_an_edit_repeats_only_the_server_campaigns_that_it_can_affect(
    copy: Path, unedited: dict[str, str], edited: str, old: str, new: str, repeated: set[str]
) -> None:
    original = (copy / edited).read_text()
    assert old in original
    (copy / edited).write_text(original.replace(old, new, 1))
    try:
        after = server_fingerprints(copy)
    finally:
        (copy / edited).write_text(original)
    assert {name for name in after if after[name] != unedited[name]} == repeated


PAGE = """# Heading 1

Prose 2, with `code(3)`.

<!-- varies: 4 -->
```python
print(5)
```

- An item.

  ```python
  print(6)
  ```

<!-- bench round-trips -->
| `start(7)` |
<!-- end -->
"""

LIMITS = """
BASE = 1
OTHER = 2
USED = BASE * 3
TYPED: int = 4
assert USED < 5
"""

PROGRAM = {
    "tests/__init__.py": "1",
    "tests/campaign/__init__.py": "",
    "tests/campaign/__main__.py": "from . import helper\ndef later(): from tests.lazy import name",
    "tests/campaign/helper.py": "from kvserver import limits\nlimits.USED\nrun('-m tests.worker', 'examples.app')",
    "tests/campaign/target.bin": "1",
    "tests/campaign/test_short.py": "1",
    "tests/campaign/RESULTS.md": "```\n1\n```",
    "tests/lazy.py": "'See tests.unrelated.'\nimport tests.deep\nfrom .shared import reader",
    "tests/deep.py": "1",
    "tests/shared/__init__.py": "1",
    "tests/shared/reader.py": "Path(__file__).with_name('data.json')",
    "tests/shared/data.json": "1",
    "tests/shared/unread.json": "1",
    "tests/worker/__main__.py": "1",
    "tests/unrelated.py": "1",
    "examples/app.py": "1",
    "kvserver/limits.py": LIMITS,
    "page.md": PAGE,
}


def is_stale_after_edit(root: Path, step: Step, edited: str, number: str) -> bool:
    """Write the program, and return whether another number in one of its files changes the step's fingerprint."""
    for name, text in PROGRAM.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    before = fingerprint_of_step(root, step)
    assert number in PROGRAM[edited]
    (root / edited).write_text(PROGRAM[edited].replace(number, "9"))
    return fingerprint_of_step(root, step) != before


@pytest.mark.parametrize(
    ("edited", "number", "is_repeated"),
    [
        ("tests/campaign/target.bin", "1", True),
        ("tests/campaign/test_short.py", "1", False),
        ("tests/campaign/RESULTS.md", "1", False),
        ("tests/deep.py", "1", True),
        ("tests/shared/__init__.py", "1", True),
        ("tests/shared/data.json", "1", True),
        ("tests/shared/unread.json", "1", False),
        ("tests/worker/__main__.py", "1", True),
        ("tests/unrelated.py", "1", False),
        ("examples/app.py", "1", True),
        ("kvserver/limits.py", "1", True),
        ("kvserver/limits.py", "2", False),
        ("kvserver/limits.py", "3", True),
        ("kvserver/limits.py", "4", False),
        ("kvserver/limits.py", "5", True),
    ],
)
def test_a_step_depends_on_what_its_program_can_execute(root: Path, edited, number, is_repeated) -> None:
    campaign = Step("campaign", "", "python -m tests.campaign --seed 7", inputs=())
    assert is_stale_after_edit(root, campaign, edited, number) == is_repeated


@pytest.mark.parametrize("edited", ["tests/deep.py", "tests/__init__.py"])
def test_a_program_of_one_file_depends_on_itself_and_on_its_package(root: Path, edited: str) -> None:
    assert is_stale_after_edit(root, Step("campaign", "", "python -m tests.deep", inputs=()), edited, "1")


def test_a_step_that_starts_servers_depends_on_limits_that_its_program_does_not_name(root: Path) -> None:
    campaign = Step("campaign", "", "python -m tests.campaign", inputs=("kvserver",))
    assert is_stale_after_edit(root, campaign, "kvserver/limits.py", "2")


@pytest.mark.parametrize("number", "13456")
def test_a_suite_depends_on_the_code_headings_and_comments_of_a_page(root: Path, number: str) -> None:
    assert is_stale_after_edit(root, step("suite", inputs=("page.md",)), "page.md", number)


@pytest.mark.parametrize("reads_prose", [False, True])
def test_only_some_steps_depend_on_prose_and_none_on_measured_tables(root: Path, reads_prose: bool) -> None:
    suite = step("suite", inputs=("page.md",), reads_prose=reads_prose)
    assert is_stale_after_edit(root, suite, "page.md", "2") == reads_prose
    assert not is_stale_after_edit(root, suite, "page.md", "7")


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
    docs = step("docs", inputs=("module.py",), reads_prose=True)
    (root / "module.py").write_text(DOCUMENTED)
    assert check(root, long_check, docs) == 0
    (root / "module.py").write_text(DOCUMENTED.replace(old, new))
    assert Results(root).remaining([long_check, docs]) == ([long_check, docs] if changes_behaviour else [docs])


def test_only_quick_steps_read_docstrings() -> None:
    assert {each.name for each in STEPS if each.reads_prose} == {"lint", "docs", "proxies", "test"}


def test_all_other_steps_depend_on_the_recipes() -> None:
    assert {each.name for each in STEPS if {"recipes", "."}.isdisjoint(each.inputs)} == WITHOUT_RECIPES


@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("jitter", "tests/campaigns/engine_model/__init__.py"),
        ("call-counts", "tests/compatibility/released/checkout.py"),
        ("failover", "tests/compatibility/foreign/clients/go.mod"),
        ("demo", "Makefile"),
        ("surface", "CHANGELOG.md"),
        ("test-slow", ".ci/run"),
    ],
)
def test_a_step_declares_what_it_uses_without_an_import(name: str, file: str) -> None:
    declared, _imported = files_of_step(ROOT, BY_NAME[name])
    assert file in declared


def test_every_input_exists() -> None:
    paths = {path.removeprefix(":!") for each in STEPS for path in each.inputs}
    assert {path for path in paths if not (ROOT / path).exists()} == set()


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


@pytest.mark.parametrize("name", sorted(WITHOUT_RECIPES))
def test_a_server_campaign_depends_on_all_that_grimp_finds_and_not_on_the_recipes(import_graph, name: str) -> None:
    _python, _flag, package, *_ = split_command(BY_NAME[name].command)
    expected = set()
    for module in imported_modules(import_graph, package) - sys.stdlib_module_names:
        path = module.replace(".", "/")
        sources = [file for file in (f"{path}.py", f"{path}/__init__.py") if (ROOT / file).exists()]
        # A module without a source here belongs to a dependency, whose version the constraints decide.
        expected.add(sources[0] if sources else ".ci/constraints.txt")
    found = set.union(*files_of_step(ROOT, BY_NAME[name]))
    assert expected - found == set()
    assert [file for file in found if file.startswith("recipes/")] == []
