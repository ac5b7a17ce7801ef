"""The commands for after a mistake: see what has changed, and bring keys back."""
