"""The function calls that the library needs for each common operation, beside the last release."""
