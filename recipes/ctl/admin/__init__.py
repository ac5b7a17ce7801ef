"""The commands that show and tend what recipes keep."""
