"""What the Django Channels layer and the Socket.IO managers share: one topic that every web process reads.

The writer and the reader run on the library's background loop. They therefore outlive the caller's event loop, and
serve all threads and greenlets of a process over one connection.

Start with ``writer.py``.
"""
