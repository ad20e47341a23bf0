"""The embedded server of the release that runs this module.

The oldest path is tried first, because an earlier release can also import the newer packages of this tree.
"""

try:
    from tidelog_projections.embedded import EmbeddedPostgres
except ModuleNotFoundError:
    try:
        from tidelog_projections.postgres.embedded import EmbeddedPostgres  # since 0.3.0
    except ModuleNotFoundError:
        from tidelog_postgres.embedded import EmbeddedPostgres  # since 0.10.0

__all__ = ["EmbeddedPostgres"]
