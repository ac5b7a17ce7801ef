"""Tests on other Pythons than that of ``.venv``: later versions and Windows (``__main__``), and ARM (``arm64``)."""
