"""Fails a test if the library touches keys that ``kvctl role grant-service`` or ``grant-recipe`` would not grant.

``RECIPES_NARROW_ROLES=1`` enables the check for the recipes' tests. They run unchanged and without authentication, so
their recovery paths are checked too, as are the requests whose denial the library would only log.

:mod:`.recording` collects what each connection of the test's process declares and requests, and :mod:`.role` compares
the two. The check does not see child processes, the permissions of leases, or the commands of ``kvctl``.
``tests/recipes/ctl/inventory/test_certificate_roles.py`` tests those under real roles.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.narrow_roles.recording import recorded

NARROW_ROLES = bool(os.environ.get("RECIPES_NARROW_ROLES"))

EXEMPT_FILES = {
    # An enum member as the key of settings has two spellings, and a grant covers one.
    "test_enum_names.py",
    # These raise an interrupt at each point of a call, which would include the points in the check's own code.
    "test_block_exits.py",
    "test_interrupts.py",
    "test_loop_bypass.py",
}
"""The test files that run without the check. :data:`.role.EXEMPT` has the functions that it ignores."""

VIOLATIONS_SHOWN_MAX = 10


@contextmanager
def checked() -> Iterator[None]:
    """Record the requests during the block, and fail at its end if a role would have denied one."""
    with recorded() as roles:
        yield
    violations = sorted({violation for role in roles.values() for violation in role.violations()})
    if violations:
        shown = "\n".join(violations[:VIOLATIONS_SHOWN_MAX])
        pytest.fail(f"A role would deny these accesses ({len(violations)} in all):\n{shown}", pytrace=False)
