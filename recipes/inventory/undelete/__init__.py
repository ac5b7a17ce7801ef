"""Bringing back keys that were deleted or overwritten, for ``kvctl undelete`` and the console.

``losses`` finds in the history what was lost, ``moments`` turns a time of day into a revision, ``plan`` decides what
comes back, and ``writing`` writes it. ``records`` knows the keys of recipes. Keys are absolute: a client's namespace
does not count.
"""
