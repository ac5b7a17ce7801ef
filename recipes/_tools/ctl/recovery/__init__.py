"""Recovery commands: show what has changed, and restore keys."""
