"""What a model's JSON schema says about a document, for callers that do not have the model.

Start with ``schema.py``.
"""
