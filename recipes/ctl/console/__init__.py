"""The web console.

The console is an ordinary client of the cluster, so it works with both kvserver and etcd. It runs in its own process,
so rendering a page never delays the cluster.

- ``server`` runs the HTTP server; ``options`` holds its address and access settings;
- ``handlers`` connects HTTP to pages: access checks, forms, errors and server-sent events;
- ``error_pages`` explains a failure;
- ``sessions`` tracks signed-in users, each with their own client, and runs each submitted form once;
- ``pages`` has the views and form actions: functions from a
  :class:`~recipes.ctl.console.request_context.RequestContext` to a
  :class:`~recipes.ctl.console.request_context.Page`;
- ``live_updates`` re-renders open pages when their data changes;
- ``recipe_alerts`` summarizes the namespaces; the alerts themselves come from :mod:`recipes.ctl.inventory.alerts`;
- ``formatting`` and ``urls`` are presentation helpers.

Pages are rendered on the server. Regions marked with ``{% apply region("name") %}`` are pushed again when they change,
and ``static/morph.js`` patches them in. Each page is therefore written once and also works without JavaScript.

Start with ``server.py``.
"""
