"""Commands that users can paste into a shell."""

import shlex


def suggest(command: str, *arguments: object, **options: object) -> str:
    """A command of Tidelog, in backticks: `suggest("signal", key, queue=queue)`.

    Args:
        command: its name, such as `observers redrive`.
        arguments: its positional arguments, which may contain any character.
        options: `per_key=True` is the flag `--per-key`. Other values may contain any character.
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
    """Change a user's string so that no part of it looks like a suggested command."""
    return text.replace("`tidelog", "'tidelog")


def _quote(text: str) -> str:
    """Quote a string as one word for a POSIX shell, in a form that survives being displayed.

    A backtick would end the suggestion, logs escape control characters, and browsers collapse spaces. So a
    string with any of these is written with `printf`.
    """
    if text.isprintable() and "`" not in text and "  " not in text:
        return shlex.quote(text)
    body = text.rstrip("\n")
    octal = "".join(
        chr(byte) if bytes([byte]).isalnum() else f"\\{byte:03o}" for byte in body.encode(errors="replace")
    )
    # A command substitution drops the line breaks at its end.
    return f"\"$(printf '{octal}')\"" + "$'\\n'" * (len(text) - len(body))
