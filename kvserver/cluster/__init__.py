"""Clusters that form and heal themselves."""
