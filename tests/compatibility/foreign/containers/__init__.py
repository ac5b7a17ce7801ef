"""What the trials with real containers share: their programs, and a host in namespaces of its own."""
