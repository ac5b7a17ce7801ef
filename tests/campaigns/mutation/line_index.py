"""Which tests execute each line, and in which order a mutant's tests should run.

Each test file has a stored record. The file runs again only if it or a function that it executed has changed, or if its
slow tests are needed for the first time.
"""

from __future__ import annotations

import hashlib
import json
import zlib
from base64 import b64decode
from collections import defaultdict
from collections.abc import Container, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory

import pytest

from tests.campaigns.mutation import probe_map
from tests.campaigns.mutation.areas import own_tests
from tests.campaigns.mutation.mutants import Mutant
from tests.campaigns.mutation.probes import Probes
from tests.campaigns.mutation.workspace import HOME, Workspace, contents_hash, write_atomically

STORED = HOME / "index"

PENALTY = 5
"""For each step of distance from a mutant, a test is ranked as if it took this many times as long."""

FILE_SECONDS = 0.25
"""An estimate of what it costs to import a test file and to start its server."""

BATCH_FILES = 12
"""How many files one run of pytest records. An interrupted campaign keeps the records of its finished batches."""


@dataclass(frozen=True)
class RecordedTest:
    """A test that passes on the unchanged code, and the mutants' lines that it executes, by module."""

    node_id: str
    seconds: float
    lines: dict[str, list[int]]

    @property
    def file(self) -> str:
        return self.node_id.partition("::")[0]

    def reaches(self, mutant: Mutant) -> bool:
        """Return whether the test executes the changed statement."""
        return any(line in mutant.lines for line in self.lines.get(mutant.module, ()))

    def distance(self, mutant: Mutant, written_with: frozenset[str]) -> int:
        """Return 0 if the test was probably written for the mutant's code, 1 if for its package, and otherwise 2."""
        return 0 if self.file in written_with else distance(self.file, mutant.module)


def distance(test_file: str, module: str) -> int:
    """Return 0 if a test file is named after a module, 1 if it was written for its package, and otherwise 2."""
    if not test_file.startswith(own_tests(module)):
        return 2
    return 0 if PurePosixPath(module).stem.lstrip("_") in PurePosixPath(test_file).stem else 1


def choose_tests(
    index: list[RecordedTest], mutant: Mutant, seconds_max: float, written_with: frozenset[str] = frozenset()
) -> list[RecordedTest]:
    """Return the tests that reach a mutant, nearest and quickest first, as far as they fit into the time.

    Args:
        written_with: The files that were changed together with the mutant's line.
    """
    distances = {test.node_id: test.distance(mutant, written_with) for test in index if test.reaches(mutant)}
    candidates = [test for test in index if test.node_id in distances]
    chosen = []
    files = set()
    for test in sorted(candidates, key=lambda test: (FILE_SECONDS + test.seconds) * PENALTY ** distances[test.node_id]):
        seconds = test.seconds if test.file in files else FILE_SECONDS + test.seconds
        if seconds <= seconds_max:
            seconds_max -= seconds
            chosen.append(test)
            files.add(test.file)
    return chosen


def load(workspace: Workspace, paths: list[str], mutants: list[Mutant], jobs: int) -> list[RecordedTest]:
    """Return the tests under some paths, after recording those that are not known yet.

    Slow tests are recorded only in the files that were written for the mutants' packages.
    """
    files = files_below(workspace.root, paths)
    own_prefixes = tuple({prefix for mutant in mutants for prefix in own_tests(mutant.module)})
    return list(refresh(workspace, files, jobs, own_prefixes).tests(files, mutants))


def refresh(workspace: Workspace, files: list[str], jobs: int, slow_prefixes: tuple[str, ...] = ()) -> Records:
    """Record the test files that have no current record. Those with one of the prefixes also run their slow tests."""
    probes = Probes(workspace.root)
    records = Records(workspace.root, probes)
    outdated: dict[bool, list[str]] = {True: [], False: []}
    for file in files:
        with_slow = file.startswith(slow_prefixes)
        if not records.is_current(file, with_slow=with_slow):
            outdated[with_slow].append(file)
    if count := sum(map(len, outdated.values())):
        print(f"Recording the lines that {count} test files execute.", flush=True)
        with probes.installed(), ThreadPoolExecutor(jobs) as pool:
            batches = [
                pool.submit(records.update, workspace, group[start : start + BATCH_FILES], with_slow=with_slow)
                for with_slow, group in outdated.items()
                for start in range(0, len(group), BATCH_FILES)
            ]
            try:
                for batch in batches:
                    batch.result()
            finally:
                pool.shutdown(cancel_futures=True)
    return records


def files_below(root: Path, paths: list[str]) -> list[str]:
    """Return the test files that are among some paths, or below them."""
    found = []
    for path in paths:
        found += [root / path] if path.endswith(".py") else sorted((root / path).rglob("test_*.py"))
    return [file.relative_to(root).as_posix() for file in found]


def marks_of(test: dict) -> bytes:
    """Return a byte for each probe of the record's layout, which is 1 if the test has reached the probe."""
    return zlib.decompress(b64decode(test["marks"]))


class Records:
    """The stored records. Each refers to a *layout*, which lists the probes' names at the time of its recording."""

    def __init__(self, root: Path, probes: Probes) -> None:
        self._root = root
        self._probes = probes.all
        names = json.dumps([probe.name for probe in self._probes])
        self._layout = hashlib.sha256(names.encode()).hexdigest()[:16]
        write_atomically(STORED / f"{self._layout}.json", names)
        self._changed_probes = cache(partial(outdated_marks, known={probe.name for probe in self._probes}))

    def is_current(self, file: str, *, with_slow: bool) -> bool:
        """Return whether a test file has a record that still holds, and that includes its slow tests if required."""
        record = read_record(self._root, file)
        if record is None or (with_slow and not record["with_slow"]):
            return False
        changed = self._changed_probes(record["layout"])
        return not changed or not any(changed & int.from_bytes(marks_of(test)) for test in record["tests"].values())

    def update(self, workspace: Workspace, files: list[str], *, with_slow: bool) -> None:
        """Run test files, and store their records."""
        recorded = _record(workspace, files, len(self._probes), with_slow=with_slow)
        for file in files:
            record = {
                "source": contents_hash(self._root, file),
                "layout": self._layout,
                "with_slow": with_slow,
                "tests": recorded.get(file, {}),
            }
            write_atomically(STORED / f"{file}.json", json.dumps(record))

    def tests(self, files: list[str], mutants: list[Mutant]) -> Iterator[RecordedTest]:
        """Yield the tests of some files that passed when they were recorded."""
        mutated = {(mutant.module, line) for mutant in mutants for line in mutant.lines}
        wanted = {
            probe.name: probe for probe in self._probes if any((probe.module, line) in mutated for line in probe.lines)
        }

        @cache
        def positions(layout: str) -> dict[int, str]:
            return {position: name for position, name in enumerate(read_layout(layout)) if name in wanted}

        for file in files:
            record = read_record(self._root, file)
            for node_id, test in record["tests"].items():
                if not test["passed"]:
                    continue
                marks = marks_of(test)
                lines = defaultdict(list)
                for position, name in positions(record["layout"]).items():
                    if marks[position]:
                        lines[wanted[name].module] += wanted[name].lines
                yield RecordedTest(node_id, test["seconds"], dict(lines))


def outdated_marks(layout: str, known: Container[str]) -> int:
    """Return the marks of a layout's probes that are not known, because their functions have changed, as one number."""
    return int.from_bytes(bytes(name not in known for name in read_layout(layout)))


def read_record(root: Path, file: str) -> dict | None:
    """Return a test file's record, or None if it has none or has been edited since."""
    path = STORED / f"{file}.json"
    if not path.exists():
        return None
    record = json.loads(path.read_text())
    return record if record["source"] == contents_hash(root, file) else None


def read_layout(layout: str) -> list[str]:
    """Return the names of a layout's probes, in the order of their marks."""
    return json.loads((STORED / f"{layout}.json").read_text())


def _record(workspace: Workspace, files: list[str], probe_count: int, *, with_slow: bool) -> dict[str, dict]:
    """Return the tests of each file."""
    log = STORED / f"{files[0]}.log"
    log.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory() as directory:
        marks, output = Path(directory, "marks"), Path(directory, "records.json")
        marks.write_bytes(bytes(probe_count))
        # The order matters, because the `recorder` plugin imports the `suites` plugin.
        plugins = ["-ptests.support.suites", "-ptests.campaigns.mutation.recorder"]
        options = [f"--record-lines={output}", "--continue-on-collection-errors", "--assert=plain", "--tb=short"]
        if not with_slow:
            options.append("--suite=main")
        status = workspace.pytest(*plugins, *options, *files, log=log, variables={probe_map.VARIABLE: str(marks)})
        has_run = status in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED)
        if not has_run or not output.exists():
            raise SystemExit(f"pytest could not record the tests' lines; see {log}")
        if status == pytest.ExitCode.TESTS_FAILED:
            print(f"Some tests fail while their lines are recorded; see {log}", flush=True)
        return json.loads(output.read_text())
