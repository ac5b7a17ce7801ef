"""Runs the demo, or one of its client processes if a role is given."""

from __future__ import annotations

import asyncio
import sys

from examples.demo import roles, tour

if __name__ == "__main__":
    if len(sys.argv) > 1:
        asyncio.run(roles.run(*sys.argv[1:]))
    else:
        sys.exit(tour.main())
