"""The Django Channels layer and the Socket.IO managers."""
