"""Generates ``rows.csv`` with covertable: ``python -m tests.recipes.pairwise.rows``.

The file is checked in, because generating it takes too long for every collection of the tests. It has three parts:

- Working rows match no rule, and cover the required combinations and every pair that such a row can have.
- Each pattern of a known fault has a row, and so has each pair that only a fault's row can have.
- Each combination of a refusal's values has a row that is valid otherwise.
"""

from __future__ import annotations

import csv
import random
from collections.abc import Iterable, Iterator, Sequence
from itertools import combinations, product
from pathlib import Path
from typing import TypeAlias

from tests.recipes.pairwise.rules import FAULTS, IMPOSSIBLE, REFUSALS, REQUIRED, Pattern, when
from tests.recipes.pairwise.table import AXES, Row

FILE = Path(__file__).with_name("rows.csv")

Pair: TypeAlias = tuple[tuple[str, str], tuple[str, str]]

REFUSED = tuple(refusal.pattern for refusal in REFUSALS)
FAULTY = tuple(pattern for fault in FAULTS for pattern in fault.patterns)
NOT_WORKING = (*IMPOSSIBLE, *REFUSED, *FAULTY)

CRASH = when(ending="crash")
DJANGO = when(inbox="django")
SLOW = (CRASH, DJANGO)
"""These rows need another process. They are in the slow suite, so the other rows cover all other pairs."""

_ALL_VALUES = when(**AXES)


def read_rows() -> list[Row]:
    """Return the rows of the file. An axis that the file lacks has its first value, until the file is generated."""
    with FILE.open(newline="") as file:
        return [Row({axis: row.get(axis, values[0]) for axis, values in AXES.items()}) for row in csv.DictReader(file)]


def pairs_of(rows: Iterable[Row]) -> set[Pair]:
    """Return the pairs of values that some row has."""
    return {pair for row in rows for pair in combinations(row.items(), 2)}


def find_row(wanted: Pattern, forbidden: Sequence[Pattern]) -> Row | None:
    """Return a row that matches one pattern and none of the others, if there is any. It prefers first values."""
    return _search({**_ALL_VALUES, **wanted}, forbidden)


def _search(domains: dict[str, frozenset[str]], forbidden: Sequence[Pattern]) -> Row | None:
    """Backtracking with unit propagation. ``domains`` has the values that each axis can still take."""
    undecided = []
    has_narrowed = False
    for pattern in forbidden:
        escapes = {}
        for axis, values in pattern.items():
            if values.isdisjoint(domains[axis]):
                break
            if not values >= domains[axis]:
                escapes[axis] = values
        else:
            if not escapes:
                return None
            if len(escapes) > 1:
                undecided.append(escapes)
                continue
            ((axis, values),) = escapes.items()
            domains[axis] -= values
            has_narrowed = True
    if not undecided:
        return Row({axis: min(domains[axis], key=values.index) for axis, values in AXES.items()})
    if has_narrowed:
        return _search(domains, undecided)
    contested = set().union(*undecided)
    axis = next(axis for axis in AXES if axis in contested)
    for value in sorted(domains[axis], key=AXES[axis].index):
        if (row := _search({**domains, axis: frozenset([value])}, undecided)) is not None:
            return row
    return None


def missing_pairs(rows: Iterable[Row], forbidden: Sequence[Pattern]) -> list[Pair]:
    """Return the pairs that none of the rows has, although a row that avoids the forbidden patterns could."""
    covered = pairs_of(rows)
    values = [[(axis, value) for value in AXES[axis]] for axis in AXES]
    pairs = (pair for first, second in combinations(values, 2) for pair in product(first, second))
    return [pair for pair in pairs if pair not in covered and find_row(when(**dict(pair)), forbidden) is not None]


def combinations_of(pattern: Pattern) -> Iterator[Pattern]:
    """Yield a pattern for each combination of a pattern's values."""
    for values in product(*map(sorted, pattern.values())):
        yield when(**dict(zip(pattern, values, strict=True)))


def _extend(rows: list[Row], forbidden: Sequence[Pattern]) -> list[Row]:
    """Return further rows, which avoid the forbidden patterns and cover the pairs that are still missing."""
    import covertable

    def is_allowed(chosen: dict[str, str]) -> bool | None:
        """Return None for a partial row that can be completed, since covertable does not ask again after True."""
        if find_row({axis: frozenset([value]) for axis, value in chosen.items()}, forbidden) is None:
            return False
        return len(chosen) == len(AXES) or None

    # All patterns are checked in one constraint. With a separate constraint for each, covertable takes minutes, and
    # misses the combinations that only several patterns together exclude.
    generated = covertable.make(
        {axis: list(values) for axis, values in AXES.items()},
        constraints=[{"operator": "fn", "requires": [], "evaluate": is_allowed}],
        criterion=covertable.criteria.simple,
        presets=rows,
    )
    return [Row({axis: row[axis] for axis in AXES}) for row in generated if row not in rows]


def _varied_row(wanted: Pattern, forbidden: Sequence[Pattern], rng: random.Random) -> Row:
    """Return a row that matches a pattern. Its other values are random, so that it also covers many pairs."""
    chosen = dict(wanted)
    for axis in rng.sample(list(AXES), len(AXES)):
        if axis not in chosen:
            possible = [one for one in AXES[axis] if find_row({**chosen, axis: frozenset([one])}, forbidden)]
            chosen[axis] = frozenset([rng.choice(possible)])
    return Row({axis: min(chosen[axis]) for axis in AXES})


def _working_rows() -> list[Row]:
    rng = random.Random(0)
    rows = [_varied_row(one, (*NOT_WORKING, *SLOW), rng) for pattern in REQUIRED for one in combinations_of(pattern)]
    rows += _extend(rows, (*NOT_WORKING, CRASH, DJANGO))
    rows += _extend(rows, (*NOT_WORKING, CRASH))
    return rows + _extend(rows, NOT_WORKING)


def _only(wanted: Pattern, rule: Pattern) -> Row | None:
    """Return a row that matches ``wanted``, and no other rule than this one. It is a slow row only if it must be."""
    others = [pattern for pattern in NOT_WORKING if pattern != rule]
    return find_row(wanted, (*others, *SLOW)) or find_row(wanted, others)


def _faulty_rows(working: list[Row]) -> list[Row]:
    rows = []
    for pair in missing_pairs(working, (*IMPOSSIBLE, *REFUSED)):
        if pair not in pairs_of(rows):
            wanted = when(**dict(pair))
            rows.append(next(row for pattern in FAULTY if (row := _only(wanted, pattern))))
    for pattern in FAULTY:
        if pattern not in REFUSED and (row := _only(pattern, pattern)) and row not in rows:
            rows.append(row)
    return rows


def _refused_rows() -> list[Row]:
    """A combination that has two reasons to be refused, whatever the rest of its row, keeps both."""
    rows = []
    for pattern in REFUSED:
        for wanted in combinations_of(pattern):
            if row := _only(wanted, pattern) or find_row(wanted, IMPOSSIBLE):
                rows.append(row)
    return rows


def main() -> None:
    """Write the file."""
    working = _working_rows()
    with FILE.open("w", newline="") as file:
        writer = csv.DictWriter(file, AXES, lineterminator="\n")
        writer.writeheader()
        writer.writerows([*working, *_faulty_rows(working), *_refused_rows()])


if __name__ == "__main__":
    main()
