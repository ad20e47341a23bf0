"""Recognizes the values of NumPy without importing it."""

from dataclasses import is_dataclass


def numpy_advice(value: object) -> str:
    """The end of the error for a value that is not JSON. Empty unless the value contains one of NumPy."""
    parts, seen = [value], set[int]()
    for part in parts:
        if (kind := type(part)).__module__ == "numpy":
            return ". Convert NumPy's arrays and numbers with .tolist()"
        if id(part) not in seen:
            seen.add(id(part))
            if issubclass(kind, dict | list | tuple):
                parts += part.values() if isinstance(part, dict) else part  # type: ignore[arg-type]
            elif is_dataclass(kind) or hasattr(kind, "model_fields"):
                parts += getattr(part, "__dict__", {}).values()
    return ""
