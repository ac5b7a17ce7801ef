"""Decides what a command does if ``KVCTL_ENDPOINTS`` and ``ETCDCTL_ENDPOINTS`` name different clusters.

kvctl cannot know which of the two was set for this command. So a command is refused unless it is listed here. A listed
command prints a warning, and uses ``KVCTL_ENDPOINTS`` as the library does.
"""

from __future__ import annotations

SIDECARS = frozenset(
    {
        *("run", "serve", "register", "env", "template", "dns", "lock", "elect", "console", "metrics"),
        *("cron run", "queue work", "topics consume", "lease keep-alive"),
    }
)
"""These run unattended, and must start in every environment in which a service does.

``once run`` is not among them, because its marker in the wrong cluster would suppress that cluster's own run.
"""

READERS = frozenset(
    {
        *("get", "watch", "alarm list", "member list", "lease list", "lease timetolive", "downgrade validate"),
        *("endpoint health", "endpoint status", "endpoint hashkv", "embedded status"),
        *("auth status", "user get", "user list", "role get", "role list"),
        *("snapshot get", "snapshot diff", "snapshot status", "snapshot hashkv"),
        *("services", "workers", "problems", "plan", "locks", "elections", "work", "once", "cron"),
        *("topics", "topics dead", "queue", "queue jobs", "queue dead"),
        *("config list", "config get", "config status", "config history", "config diff"),
    }
)
"""These only print. ``snapshot save`` is not among them, because a backup of the wrong cluster is noticed too late."""

OFFLINE = frozenset({"snapshot restore", "version"})
"""These connect to no cluster."""


def may_choose(command_path: str) -> bool:
    """Return whether a command, such as ``kvctl del``, may run although the two variables name different clusters."""
    return command_path.partition(" ")[2] in SIDECARS | READERS | OFFLINE
