"""Queries for the command line, the dashboard and clients."""
