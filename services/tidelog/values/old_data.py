"""Redacts the failures that handlers with a `JobContext` have recorded, in the releases 0.4.0 to 0.11.0.

A reader of the package can skip this module. With encryption, such a record has the whole exception with its
secrets. For the people who see it decrypted, this masks what it would have lacked without encryption.
"""

import re
from typing import Any, Final

from msgspec.structs import replace

from tidelog.util.redaction import Redact, redacted
from tidelog_events.jsontext import from_python, loads
from tidelog_events.steps import FAILURE_NAME, StepKind, StepRecord

_MASK: Final = "***"
_CODE: Final = re.compile(r"[\w.:+-]{0,64}")
_STRUCTURE: Final = frozenset({"class", "bases", "same", "is_partial", "is_local"})
"""The parts of a record that quote nothing from the exception."""


def redacted_step(stored: StepRecord, decrypted: StepRecord, redact: Redact) -> StepRecord:
    """A decrypted step as a page or a command shows it. Only an encrypted failure changes."""
    if decrypted.value == stored.value or stored.kind is StepKind.SIGNAL:
        return decrypted
    value = loads(decrypted.value) if FAILURE_NAME.fullmatch(stored.name) else None
    if not isinstance(value, dict) or not isinstance(error := value.get("error"), dict):
        return decrypted
    return replace(decrypted, value=from_python(value | {"error": _error(error, redact)}))


def _error(error: dict[str, Any], redact: Redact) -> dict[str, Any]:
    message = redacted(redact, error.get("message", ""), "")
    mask = _ErrorMask(redact, message)
    return {part: message if part == "message" else mask.part("", part, item) for part, item in error.items()}


class _ErrorMask:
    """Masks the values of one recorded exception. `message` is its message after the redaction.

    In all methods, `name` is the attribute or key that holds the value, and `is_nested` says whether the
    value is within a container of the application.
    """

    def __init__(self, redact: Redact, message: str) -> None:
        self._redact = redact
        self._message = message

    def part(self, name: str, part: str, value: Any, *, is_nested: bool = False) -> Any:
        """A part of a record as it is shown. `part` is its key, which says how the value was recorded."""
        if part in _STRUCTURE:
            return value
        if part in {"attributes", "dict", "numbers"}:
            # The application has chosen the keys of these mappings.
            return {
                key: self._value(key, item, is_nested=part != "attributes") for key, item in value.items()
            }
        if part == "json":
            return self._json_text(name, value)
        if part == "errors" and value:
            # These are the validation errors of Pydantic.
            return [
                [kind, place, redacted(self._redact, text, ""), self._value("ctx", context)]
                for kind, place, text, context in value
            ]
        return self._value(name, value, is_nested=is_nested or part in {"list", "tuple"})

    def _value(self, name: str, value: Any, *, is_nested: bool = False) -> Any:
        if isinstance(value, list):
            return [self._value(name, item, is_nested=is_nested) for item in value]
        if not isinstance(value, dict):
            return self._scalar(name, value, is_nested=is_nested)
        if "message" in value:  # it is another exception
            return _error(value, self._redact)
        return {part: self.part(name, part, item, is_nested=is_nested) for part, item in value.items()}

    def _json_text(self, name: str, text: str) -> str:
        plain = loads(text.encode())
        if isinstance(plain, dict | list):
            return _MASK
        # It may be bytes or a secret, so it is not taken for a code.
        return text if self._scalar(name, plain, is_nested=True) == plain else _MASK

    def _scalar(self, name: str, value: Any, *, is_nested: bool) -> Any:
        text = f"{name}={from_python(value).decode()}"
        if isinstance(value, str) and value not in self._message:
            # Within a container, even a code may be a password.
            is_code = not is_nested and _CODE.fullmatch(value)
            if not is_code:
                return _MASK
        return value if redacted(self._redact, text, "") == text else _MASK
