"""Publish/subscribe: topics, retention, subscribers and consumer groups."""
