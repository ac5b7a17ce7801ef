"""Starts the real programs on the directories that a power loss could leave. Needs Linux and strace.

1. A scenario (``scenarios.py``) runs once under strace. Whenever a program acknowledges something, such as a write or a
   saved backup, the scenario records a *promise*, which also appears in the trace (``trace.py``).
2. The trace is replayed on a model of a POSIX file system, in which only a sync makes anything durable (``disk.py``).
   At the end, the model's files must equal the real ones, so it cannot silently miss a kind of write.
3. Just before each sync returns, and at the end, the model produces *images* of what a power loss could leave. Unsynced
   data is missing, zeroed or torn by sectors, and any unsynced change of a directory may be missing (``campaign.py``).
4. The real programs start on a sample of those images. They must accept each image, and keep every promise that was
   made before the power loss. All members of a cluster lose power at the same instant.

``tests.campaigns.faults`` simulates the server's file system interface instead. This campaign also covers the code that
implements or bypasses that interface. Both assume that the drive honours a sync.

``--ignore-syncs`` removes syncs from the trace, to show that the campaign detects a missing one. The seed selects the
damage and the sample, but the trace also depends on scheduling. A failing run therefore keeps its trace and its images.
"""
