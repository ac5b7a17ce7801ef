"""Internal building blocks shared by several recipes, built on the client and sessions."""
