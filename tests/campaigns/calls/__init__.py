"""Calls between services while instances are killed and restarted: ``make campaign NAME=calls``."""
