"""The console's pages: view functions, form actions and their routes.

Start with ``overview.py``.
"""

from __future__ import annotations

from recipes.ctl.console.pages import (
    configurations,
    cron_jobs,
    deleted,
    edit,
    jobs,
    keys,
    locks,
    members,
    overview,
    partitions,
    publish,
    queues,
    restore,
    services,
    topics,
    users,
    worker_pools,
    workers,
)
from recipes.ctl.console.request_context import Route

ROUTES = (
    Route("/", overview.show, needs_cluster=False),
    Route("/keys", keys.show),
    Route("/keys/edit", edit.show, edit.change, show_draft=edit.show_draft),
    Route("/keys/delete", edit.show_delete, edit.delete),
    Route("/keys/restore", restore.show, restore.change),
    Route("/keys/deleted", deleted.show),
    Route("/keys/undelete", deleted.show_undelete, deleted.undelete),
    Route("/search", keys.show_search),
    Route("/services", services.show, services.change),
    Route("/workers", workers.show),
    Route("/locks", locks.show, locks.change),
    Route("/queues", queues.show, queues.change),
    Route("/pause", queues.show, queues.pause_or_resume),
    Route("/queues/jobs", jobs.show, jobs.change),
    Route("/topics", topics.show, topics.change),
    Route("/work", worker_pools.show),
    Route("/timetables", cron_jobs.show, cron_jobs.change),
    Route("/partitions", partitions.show),
    Route("/members", members.show, members.change),
    Route("/users", users.show, users.change),
    Route("/configurations", configurations.show, configurations.change),
    Route("/configurations/publish", publish.show, publish.change, show_draft=publish.show_draft),
)
