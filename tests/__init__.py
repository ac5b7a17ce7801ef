"""The tests, and the benchmarks.

They and the programs that they start find compiled modules, as an installed package does. Where no bytecode may be
written beside the sources (``PYTHONDONTWRITEBYTECODE``), each start would compile the modules again, which takes longer
than all the rest of it.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvserver-tests"
"""Where things are kept that take long to make."""

if os.environ.get("PYTHONDONTWRITEBYTECODE"):
    os.environ |= {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(CACHE / "compiled")}
    sys.dont_write_bytecode, sys.pycache_prefix = False, os.environ["PYTHONPYCACHEPREFIX"]

# Start the simulation before the product is imported, because that chooses some of its system calls on import.
if os.environ.get("TESTS_MACOS"):
    from tests.platforms import macos

    macos.simulate()
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(macos.SITE), os.environ.get("PYTHONPATH"))))

# Hypothesis parses all our modules for constants, and by default caches them per working directory.
os.environ.setdefault("HYPOTHESIS_STORAGE_DIRECTORY", str(CACHE / "hypothesis"))
