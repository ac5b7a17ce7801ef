"""Process supervision: runs external programs and stops them before their lease expires. ::

    kvctl (supervisor) <-- messages --> watchdog --> each program, in its own process group

The watchdog is a small process that starts the programs and tracks their lease deadlines. A program therefore never
runs unsupervised, and is stopped in time even if kvctl is partitioned, paused or killed.

Commands use ``supervisor`` and ``child``. Platform-specific code is in ``system`` (processes) and ``job_control``
(kvctl's own signals and terminal).

Start with ``supervisor.py``.
"""
