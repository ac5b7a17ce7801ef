"""A shop of three services: ``orders`` (FastAPI), ``billing`` (Django) and ``warehouse`` (gRPC)."""
