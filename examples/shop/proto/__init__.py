"""The warehouse's API. ``make proto`` generates the modules from ``warehouse.proto``."""
