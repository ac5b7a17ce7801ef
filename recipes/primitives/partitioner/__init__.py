"""Partition assignment and rebalancing within a group."""
