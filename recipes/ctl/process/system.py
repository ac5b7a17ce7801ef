"""Selects the platform's process support: ``posix`` or ``windows``, which have the same interface."""

import sys

if sys.platform == "win32":
    from recipes.ctl.process.windows import (
        ProcessTree,
        SupervisorLink,
        WatchdogLink,
        changed_children,
        shared_time,
        through_shell,
    )
else:
    from recipes.ctl.process.posix import (
        ProcessTree,
        SupervisorLink,
        WatchdogLink,
        changed_children,
        shared_time,
        through_shell,
    )

__all__ = ["ProcessTree", "SupervisorLink", "WatchdogLink", "changed_children", "shared_time", "through_shell"]
