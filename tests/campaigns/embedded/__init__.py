"""Kills an embedded server and its users at random instants, and changes its directory under them."""
