"""Starts a worker whose calls are interrupted; see :mod:`tests.campaigns.chaos.interrupted_worker`.

    python -m tests.campaigns.chaos.interrupts ENDPOINTS EVENTS_FILE SLOW_ENDPOINTS STYLE SEED [LIBRARY_DIRECTORY]

gevent's patches and the choice of the library both have to precede the imports.
"""

from __future__ import annotations

import os
import sys
import traceback


def main(endpoints: str, events: str, slow_endpoints: str, style: str, seed: str, library: str = "") -> None:
    """Run until killed."""
    if style == "gevent":
        from gevent import monkey

        monkey.patch_all()
    if library:
        sys.path.insert(0, library)

    import recipes
    from tests.campaigns.chaos.interrupted_worker import InterruptedWorker

    try:
        assert recipes.__file__.startswith(library), recipes.__file__
        InterruptedWorker(endpoints, events, slow_endpoints, style, seed).run()
    finally:
        # Exit immediately, because other threads would keep a failed worker alive.
        traceback.print_exc()
        os._exit(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
