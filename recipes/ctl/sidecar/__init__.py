"""The commands through which programs in any language use the recipes."""
