"""The data, cases and systems of `wide.py`."""
