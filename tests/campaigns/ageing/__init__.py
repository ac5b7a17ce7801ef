"""Long-lived services and members, while instances and names come and go."""
