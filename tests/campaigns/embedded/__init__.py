"""Kills an embedded server and its users at random instants."""
