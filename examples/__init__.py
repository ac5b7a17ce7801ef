"""Small, self-contained programs that demonstrate the recipes."""
