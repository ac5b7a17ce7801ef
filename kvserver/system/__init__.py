"""Operating system support: processes, clocks, memory limits, and reading user-supplied files. Used by ``kvctl``
too."""
