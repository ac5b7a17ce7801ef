"""What the client and the recipes both stand on. Nothing here needs a client, and nothing is for users."""
