"""What several recipes are made of, on top of client and session. Nothing here is for users."""
