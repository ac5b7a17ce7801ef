"""Founding, joining and replacing in virtual time: the product's pure machines and Raft core, without store or files.

Time passes in ticks and the policy waits ticks instead of minutes, so that a seed costs milliseconds.
"""
