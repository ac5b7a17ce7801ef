"""The memory in which probed code marks the statements that it executes, with one byte for each probe.

It maps a file, so the recorder also sees the marks of a test's child processes, even of those that are killed. Probed
modules import a copy of this module from the workspace's root, so it must not import anything from the checkout.
"""

import mmap
import os

VARIABLE = "TESTS_PROBE_MAP"
"""The environment variable with the path of the file."""


def _open():
    if VARIABLE not in os.environ:
        # This process did not inherit the variable, so the lines that it executes are not recorded.
        return {}
    descriptor = os.open(os.environ[VARIABLE], os.O_RDWR)
    try:
        return mmap.mmap(descriptor, 0)
    finally:
        os.close(descriptor)


marks = _open()
