"""Stored documents: their syntax, merging, history and rollouts."""
