"""Tests on other Pythons than that of ``.venv``: the newest one, and one for Windows. See ``__main__``."""
