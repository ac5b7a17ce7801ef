"""The application's model: validating documents with it, and finding the input for its objects.

Start with ``binding.py``.
"""
