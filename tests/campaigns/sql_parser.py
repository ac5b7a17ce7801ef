"""Gives random texts to the SQL parser of the locks, and fails if it raises or takes more than linear time.

A text is a random beginning, many repetitions of a random middle, and a random end. The pieces are the keywords and the
punctuation that the parser looks at. Eight times the repetitions may take at most ``GROWTH_MAX`` times the CPU time.
"""

from __future__ import annotations

import argparse
import gc
import random
import sys
import time

from recipes.locks.sql.statement import Statement

VENDORS = ("postgresql", "mariadb", "sqlite")

KNOWN_HARD = (
    *(
        "FROM [",
        "FROM a from, ",
        "FROM (",
        "join a.from, ",
        "update a ",
        "update set ",
        "a.",
        "/*",
        "'",
        "\\'",
        '"',
        "`",
    ),
    *("insert into a ", "insert ", "(", "[", ";", " ", "e'\\", "--", "f(", "delete from "),
)
"""Repetitions of these take quadratic time with patterns that backtrack, or with searches that overlap."""

PIECES = (
    *("select", "insert", "into", "update", "set", "delete", "from", "join", "as", "for", "no", "key", "or", "only"),
    *("replace", "distinct", "commit", "rollback", "to", "savepoint", "a", "b", "e", "1", "İ", "\0", "\n"),
    *"'\"`[]().,;\\#$*/-",
    *("/*", "*/", "--"),
)

SHORT_CHARS = 2000
GROWTH_MAX = 20
"""Linear time gives about 8, and quadratic time 64."""

SECONDS_MIN = 0.002
"""A shorter time is mostly noise."""


def random_text(chance: random.Random, pieces_max: int = 6) -> str:
    """Return a few random pieces, most of which are followed by a space."""
    pieces = chance.choices(PIECES, k=chance.randint(1, pieces_max))
    return "".join(piece + chance.choice((" ", " ", "")) for piece in pieces)


def growth(start: str, middle: str, end: str, vendor: str, *, runs: int) -> float:
    """Return how many times longer a text takes with eight times the repetitions, by the fastest of some runs."""

    def seconds(repetitions: int) -> float:
        text = start + middle * repetitions + end
        began = time.thread_time()
        Statement(text, vendor)
        return time.thread_time() - began

    count = SHORT_CHARS // len(middle)
    short, long = (min(seconds(repetitions) for _ in range(runs)) for repetitions in (count, 8 * count))
    return long / max(short, SECONDS_MIN / GROWTH_MAX)


def main() -> int:
    """Run the campaign, and return its exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--texts", type=int, default=2000, help="how many long texts to time")
    options = parser.parse_args()
    chance = random.Random(options.seed)
    gc.disable()
    for _ in range(50 * options.texts):
        Statement(random_text(chance, 30), chance.choice(VENDORS))
    texts = [("", middle, end, vendor) for middle in KNOWN_HARD for end in ("", " set") for vendor in VENDORS]
    for _ in range(options.texts):
        texts.append((random_text(chance), random_text(chance), random_text(chance), chance.choice(VENDORS)))
    # One run can be disturbed by another process, so a text fails only if it is also slow in the best of several.
    slow = [text for text in texts if growth(*text, runs=1) > GROWTH_MAX and growth(*text, runs=7) > GROWTH_MAX]
    for text in slow:
        print(f"more than linear time: {text!r}")
    print(f"{50 * options.texts} short and {len(texts)} long texts, no exception, {len(slow)} slower than linear")
    return 1 if slow else 0


if __name__ == "__main__":
    sys.exit(main())
