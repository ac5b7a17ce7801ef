"""The declarations of a service: one file and one base class of ``BaseService`` for each kind."""
