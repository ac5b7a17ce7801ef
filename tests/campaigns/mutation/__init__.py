"""Mutation testing: how many small bugs in the modules that carry the guarantees do the tests catch?

``areas`` names those modules, and ``mutants`` derives the bugs from them with Cosmic Ray's operators. ``line_index``
records which tests execute each line, and a ``trial`` runs those tests on one mutant, in a ``workspace`` that is a
copy of the checkout. ``equivalent.toml`` lists the mutants that cannot change behaviour.

Cosmic Ray's own runner is not used, because it runs one fixed command for every mutant, and edits the checkout.
"""
