"""Parts of the write path of a configuration. A write changes only the document that it names, never a base.

Start with ``model_editor.py``.
"""
