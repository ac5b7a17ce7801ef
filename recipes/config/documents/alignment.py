"""Matches the unchanged items of two sequences, for diffs of any size.

``difflib`` takes cubic time on repetitive input, such as a list of similar settings. This is a patience diff instead:
items that occur once on each side are matched first, and only the short stretches between them go to ``difflib``.
Longer stretches use Myers' algorithm, with a limit on its cost.
"""

from __future__ import annotations

import difflib
from bisect import bisect_left
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from operator import itemgetter
from typing import NamedTuple

SEARCHED_ITEMS_MAX = 40
"""The longest stretch between two matches that is passed to ``difflib``."""

EDITS_MAX = 300
"""Myers' algorithm gives up on a stretch after this many edits. Only items at the same position are then matched."""

STEPS_PER_ITEM = 20
"""Myers' algorithm also gives up after this many steps per item, so that the cost of a diff stays linear."""

CONTEXT_LINES = 3
"""How many unchanged lines a hunk has before and after each change."""


class Hunk(NamedTuple):
    """Changes that are close to each other, with the unchanged lines around them.

    Attributes:
        old: The indexes of the hunk's lines in the old text.
        new: The indexes of its lines in the new text.
        changes: The results of :func:`differences` that belong to this hunk.
    """

    old: range
    new: range
    changes: Sequence[tuple[range, range]]


class _Run(NamedTuple):
    """A run of zero or more matching items, linked to the previous run. The ends are exclusive indexes."""

    old_end: int
    new_end: int
    length: int
    previous: _Run | None


def differences(old: Sequence[Hashable], new: Sequence[Hashable]) -> Iterator[tuple[range, range]]:
    """Yield the index range of each replaced part of ``old``, and that of its replacement. Either may be empty.

    >>> list(differences("abcde", "aXcdef"))
    [(range(1, 2), range(1, 2)), (range(5, 5), range(5, 6))]
    """
    old_next = new_next = 0
    for old_index, new_index in (*_matches(old, new), (len(old), len(new))):
        if (old_index, new_index) != (old_next, new_next):
            yield range(old_next, old_index), range(new_next, new_index)
        old_next, new_next = old_index + 1, new_index + 1


def hunks(old: Sequence[str], new: Sequence[str]) -> Iterator[Hunk]:
    """Yield the differences between two lists of lines, grouping those whose context lines would overlap."""
    groups: list[list[tuple[range, range]]] = []
    previous_end = 0
    for gone, come in differences(old, new):
        if not groups or gone.start - previous_end > 2 * CONTEXT_LINES:
            groups.append([])
        groups[-1].append((gone, come))
        previous_end = gone.stop
    for changes in groups:
        (first_gone, first_come), (last_gone, last_come) = changes[0], changes[-1]
        before = min(CONTEXT_LINES, first_gone.start)
        after = min(CONTEXT_LINES, len(old) - last_gone.stop)
        yield Hunk(
            range(first_gone.start - before, last_gone.stop + after),
            range(first_come.start - before, last_come.stop + after),
            changes,
        )


def unified_diff(old: Sequence[str], new: Sequence[str], old_name: str, new_name: str, end: str = "") -> Iterator[str]:
    """Yield the lines of a unified diff. ``end`` is appended to its header lines.

    >>> list(unified_diff(["a", "b"], ["a", "c"], "old", "new"))
    ['--- old', '+++ new', '@@ -1,2 +1,2 @@', ' a', '-b', '+c']
    """
    for number, hunk in enumerate(hunks(old, new)):
        if number == 0:
            yield f"--- {old_name}{end}"
            yield f"+++ {new_name}{end}"
        yield f"@@ -{_line_numbers(hunk.old)} +{_line_numbers(hunk.new)} @@{end}"
        place = hunk.old.start
        for gone, come in hunk.changes:
            yield from (f" {line}" for line in old[place : gone.start])
            yield from (f"-{old[index]}" for index in gone)
            yield from (f"+{new[index]}" for index in come)
            place = gone.stop
        yield from (f" {line}" for line in old[place : hunk.old.stop])


def _line_numbers(indexes: range) -> str:
    """Format a range of lines for a hunk's header. An empty range gets the number of the line before it."""
    first = indexes.start + 1 if indexes else indexes.start
    return str(first) if len(indexes) == 1 else f"{first},{len(indexes)}"


def common_ends(old: Sequence[Hashable], new: Sequence[Hashable]) -> tuple[int, int]:
    """Return the lengths of two sequences' common prefix and common suffix. The two do not overlap.

    >>> common_ends("abXc", "abc")
    (2, 1)
    """
    shortest = min(len(old), len(new))
    head = next((index for index in range(shortest) if old[index] != new[index]), shortest)
    tail = next((index for index in range(shortest - head) if old[~index] != new[~index]), shortest - head)
    return head, tail


def _matches(old: Sequence[Hashable], new: Sequence[Hashable]) -> Iterator[tuple[int, int]]:
    old_next = new_next = 0
    for old_index, new_index in (*_unique_matches(old, new), (len(old), len(new))):
        for old_offset, new_offset in _nearby_matches(old[old_next:old_index], new[new_next:new_index]):
            yield old_next + old_offset, new_next + new_offset
        if old_index < len(old):
            yield old_index, new_index
        old_next, new_next = old_index + 1, new_index + 1


def _unique_matches(old: Sequence[Hashable], new: Sequence[Hashable]) -> list[tuple[int, int]]:
    """Return the index pairs of the longest common subsequence of the items that occur once on each side."""
    old_counts, new_counts = Counter(old), Counter(new)
    places = {item: index for index, item in enumerate(old) if old_counts[item] == new_counts[item] == 1}
    # This finds the longest increasing subsequence. `ends[n]` is the lowest old index at which a series of n + 1 items
    # ends.
    ends: list[int] = []
    preceding: dict[int, int] = {}
    partners = {places[item]: index for index, item in enumerate(new) if item in places}
    for old_index in partners:
        length = bisect_left(ends, old_index)
        preceding[old_index] = ends[length - 1] if length else -1
        ends[length : length + 1] = [old_index]
    series = []
    last = ends[-1] if ends else -1
    while last >= 0:
        series.append((last, partners[last]))
        last = preceding[last]
    return series[::-1]


def _nearby_matches(old: Sequence[Hashable], new: Sequence[Hashable]) -> Iterator[tuple[int, int]]:
    head, tail = common_ends(old, new)
    yield from ((index, index) for index in range(head))
    old_rest, new_rest = old[head : len(old) - tail], new[head : len(new) - tail]
    if max(len(old_rest), len(new_rest)) > SEARCHED_ITEMS_MAX:
        pairs = _most_matches(old_rest, new_rest) or _matches_by_position(old_rest, new_rest)
        yield from ((head + old_index, head + new_index) for old_index, new_index in pairs)
    elif old_rest and new_rest:
        for block in difflib.SequenceMatcher(None, old_rest, new_rest).get_matching_blocks():
            yield from ((head + block.a + offset, head + block.b + offset) for offset in range(block.size))
    yield from ((len(old) - back, len(new) - back) for back in range(tail, 0, -1))


def _matches_by_position(old: Sequence[Hashable], new: Sequence[Hashable]) -> list[tuple[int, int]]:
    return [(index, index) for index, (one, other) in enumerate(zip(old, new, strict=False)) if one == other]


def _most_matches(old: Sequence[Hashable], new: Sequence[Hashable]) -> list[tuple[int, int]]:
    """Return the index pairs of a longest common subsequence, or none if the search is too expensive."""
    # Leave out the items that only one side has. They cannot match, and would only use up the search's steps.
    shared = set(old) & set(new)
    old_places = [index for index, item in enumerate(old) if item in shared]
    new_places = [index for index, item in enumerate(new) if item in shared]
    run = _last_run([old[index] for index in old_places], [new[index] for index in new_places])
    matches: list[tuple[int, int]] = []
    while run is not None:
        for back in range(1, run.length + 1):
            matches.append((old_places[run.old_end - back], new_places[run.new_end - back]))
        run = run.previous
    return matches[::-1]


def _last_run(old: Sequence[Hashable], new: Sequence[Hashable]) -> _Run | None:
    """Find the fewest deletions and insertions with Myers' algorithm. Return None if the search reaches a limit."""
    steps_left = STEPS_PER_ITEM * (len(old) + len(new))
    # Round n tries all paths with n edits. For each possible number of deletions among those edits, it keeps only the
    # run that gets furthest.
    starts: list[tuple[int, int, _Run | None]] = [(0, 0, None)]
    for _ in range(EDITS_MAX + 1):
        runs = []
        for old_start, new_start, previous in starts:
            old_end, new_end = old_start, new_start
            while old_end < len(old) and new_end < len(new) and old[old_end] == new[new_end]:
                old_end += 1
                new_end += 1
            run = _Run(old_end, new_end, old_end - old_start, previous)
            if old_end >= len(old) and new_end >= len(new):
                return run
            steps_left -= 1 + run.length
            if steps_left < 0:
                return None
            runs.append(run)
        insertions = [(run.old_end, run.new_end + 1, run) for run in runs]
        deletions = [(run.old_end + 1, run.new_end, run) for run in runs]
        rivals = zip(insertions[1:], deletions[:-1], strict=True)
        starts = [insertions[0], *(max(pair, key=itemgetter(0)) for pair in rivals), deletions[-1]]
    return None
