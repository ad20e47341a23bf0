"""The internal modules that have moved, for the tests that name one in a script or as a target to patch."""

import re

_MOVED = {
    ("tidelog.roles.worker", "driver"): "driver|claims|attempts|leases|reports|prefetch|suspects",
    ("tidelog.roles.worker", "runner"): (
        "runner|execution|endings|step_host|attempt_codec|tracing|group_stop|scoreboard|pool_watch|chunks"
    ),
}
"""A package and one of its subpackages, with the modules that have moved from the first to the second."""


def with_current_paths(text: str) -> str:
    """Replace the earlier path of each moved module. Current paths stay."""
    for (package, subpackage), modules in _MOVED.items():
        earlier = rf"\b{re.escape(package)}\.(?!{subpackage}(?:\.| import )(?:{modules})\b)({modules})\b"
        text = re.sub(earlier, rf"{package}.{subpackage}.\1", text)
    text = re.sub(r"\btidelog_projections\.postgres\.(wakeups|old_stats)\b", r"tidelog_projections.\1", text)
    return re.sub(r"\btidelog_projections\.postgres\b", "tidelog_postgres", text)
