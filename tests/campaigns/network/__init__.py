"""The recipes on a real network with delay and faults: ``make campaign NAME=network``."""
