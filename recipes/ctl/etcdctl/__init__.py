"""The commands that are compatible with etcdctl and etcdutl, one module each.

Start with ``get.py``.
"""
