"""The one list of what needs attention, which ``kvctl problems`` and the console's overview both show.

- ``alert_list`` assembles the list. The console calls it with live data, and ``diagnosis`` with a single read;
- ``cluster_alerts`` judges the members, which ``monitor`` polls;
- ``recipe_alerts`` judges a catalog of the applications' keys, which includes the problems that processes report.

Start with ``alert_list.py``.
"""
