"""Handles a conflict between ``KVCTL_ENDPOINTS`` and ``ETCDCTL_ENDPOINTS``. It is imported only if there is one.

If they name different clusters, kvctl cannot know which was set for this command. So a command is refused unless it is
in one of the sets below. A listed command prints a warning, and uses ``KVCTL_ENDPOINTS`` as the library does.
"""

from __future__ import annotations

SIDECARS = frozenset(
    {
        *("run", "serve", "register", "env", "template", "dns", "lock", "elect", "console", "metrics"),
        *("cron run", "queue work", "topics consume", "lease keep-alive"),
    }
)
"""These commands run unattended, so they must start in every environment in which a service can start.

``once run`` is not among them. It could record the operation as done in the wrong cluster, and the operation would then
never run for that cluster.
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
"""These commands only read. ``snapshot save`` is excluded, as a backup of the wrong cluster is noticed too late."""

OFFLINE = frozenset({"snapshot restore", "version"})
"""These commands do not connect to a cluster."""


def may_choose(command_path: str) -> bool:
    """Return whether a command, such as ``kvctl del``, may run although the two variables name different clusters."""
    return command_path.partition(" ")[2] in SIDECARS | READERS | OFFLINE
