"""Commands that inspect and manage recipe state."""
