"""The commands that messages suggest. People paste them into a shell, so each value must stay one word."""

from __future__ import annotations

import shlex


def suggest(command: str, *arguments: object, **options: object) -> str:
    """A command of Tidelog, in backticks: `suggest("signal", key, queue=queue)`.

    Args:
        command: its name, such as `observers redrive`.
        arguments: any text.
        options: `per_key=True` is the flag `--per-key`. Other values are any text.
    """
    values = [str(argument) for argument in arguments]
    flags = []
    for name, value in options.items():
        flag = f"--{name.replace('_', '-')}"
        flags.append(flag if value is True else f"{flag} {_quote(str(value))}")
    words = list(map(_quote, values))
    looks_like_option = any(value.startswith("-") for value in values)
    rest = [*flags, "--", *words] if looks_like_option else [*words, *flags]
    return f"`{' '.join(['tidelog', command, *rest])}`"


def suggest_words(*words: str) -> str:
    """A command of another program, in backticks."""
    return f"`{' '.join(map(_quote, words))}`"


def plain(text: str) -> str:
    """A user's text for a sentence that suggests commands. No part of it looks like a suggestion."""
    return text.replace("`tidelog", "'tidelog")


def _quote(text: str) -> str:
    """One word for a POSIX shell, which also survives being shown.

    A backtick would end the suggestion, logs escape control characters, and browsers merge blanks. So
    `printf` writes a text that has any of these.
    """
    if text.isprintable() and "`" not in text and "  " not in text:
        return shlex.quote(text)
    body = text.rstrip("\n")
    octal = "".join(
        chr(byte) if bytes([byte]).isalnum() else f"\\{byte:03o}" for byte in body.encode(errors="replace")
    )
    # A command substitution drops the line breaks at its end.
    return f"\"$(printf '{octal}')\"" + "$'\\n'" * (len(text) - len(body))
