"""Running other people's programs, and ending them in time. ::

    kvctl (supervisor) <-- messages --> watchdog --> each program, in a process group of its own

The watchdog is a small process that starts the programs and knows the deadline of each one's lease. So no program runs
unwatched even for a moment, and it ends in time although kvctl is cut off, paused or killed.

Commands use ``supervisor`` and ``child``. What depends on the operating system is in ``system`` (processes) and
``job_control`` (kvctl's own signals, and its terminal).
"""
