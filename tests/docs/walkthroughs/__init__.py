"""Follows the tutorials as a reader does: saves their files, and types their commands into terminals."""
