"""The base class of Tidelog's exceptions, and the advice that errors of all packages share."""


class TidelogError(Exception):
    """The base of all exceptions of Tidelog. The message says what happened, to what, and what to do."""


def install_hint(extra: str) -> str:
    """How to install an optional dependency. Tidelog is not on PyPI, so it must not be installed by name."""
    return f"In your clone of Tidelog, run: pip install '.[{extra}]'"
