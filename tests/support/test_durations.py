"""The order in which a suite's files start."""

from __future__ import annotations

from tests.support.durations import FILES_BETWEEN_BUSY_CLUSTERS, in_start_order


def test_longest_files_start_first_and_unknown_ones_keep_their_order():
    assert in_start_order(["new", "short", "also new", "long"], {"short": 3, "long": 90}) == [
        "long",
        "short",
        "new",
        "also new",
    ]


def test_files_that_keep_a_cluster_busy_do_not_start_together():
    chaos, soak = "tests/campaigns/chaos/test_a.py", "tests/campaigns/soak/test_a.py"
    ordered = in_start_order([chaos, soak, *map(str, range(50))], {chaos: 80, soak: 90})
    assert (ordered.index(soak), ordered.index(chaos)) == (0, FILES_BETWEEN_BUSY_CLUSTERS + 1)
