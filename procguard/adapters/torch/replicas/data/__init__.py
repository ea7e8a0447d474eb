"""Assigns samples to ranks, each once, as replicas join and leave. Read ``elastic_loader`` first."""
