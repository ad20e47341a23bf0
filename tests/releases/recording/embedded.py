"""The embedded server of the release that runs this module."""

try:
    from tidelog_projections.postgres.embedded import EmbeddedPostgres
except ModuleNotFoundError:  # before 0.3.0
    from tidelog_projections.embedded import EmbeddedPostgres

__all__ = ["EmbeddedPostgres"]
