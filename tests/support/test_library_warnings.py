"""A marked test fails on the library's warnings that it does not expect, also on those of its child processes."""

from __future__ import annotations

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

pytest_plugins = ["pytester"]

TESTS = """
    import logging, subprocess, sys
    import pytest

    pytestmark = pytest.mark.only_warnings("lease .* lost")

    def test_expected():
        logging.getLogger("recipes.locks").warning("lease %d was lost", 7)
        logging.getLogger("recipes.locks").info("acquired")
        logging.getLogger("shop").error("out of stock")

    def test_unexpected():
        logging.getLogger("recipes.locks").warning("waiting for itself")

    def test_child():
        program = "import logging; logging.getLogger('recipes').error('in a child')"
        subprocess.run([sys.executable, "-c", program], check=True)
"""


def test_only_unexpected_warnings_of_the_library_fail_a_test(pytester):
    pytester.makeini("[pytest]\nmarkers = only_warnings")
    pytester.makepyfile(TESTS)
    result = pytester.runpytest_inprocess("-ptests.support.library_warnings", "-pno:asyncio", "-pno:anyio")
    result.assert_outcomes(passed=1, failed=2)
    result.stdout.fnmatch_lines(["recipes.locks: waiting for itself", "recipes: in a child"])
