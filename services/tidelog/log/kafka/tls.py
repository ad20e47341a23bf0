"""A TLS context that follows its files, for clients that keep one context for their whole life."""

import logging
import ssl
from pathlib import Path
from typing import Any, Final, cast

from tidelog.log.kafka.options import KafkaSecurity, WrongKafkaOptions

_logger: Final = logging.getLogger("tidelog.log")


def reloading_context(security: KafkaSecurity) -> ssl.SSLContext | None:
    """Like `KafkaSecurity.ssl_context`, but each new connection uses the current files."""
    if not security.uses_tls:
        return None
    # Read the files before loading them, so that a change in between is noticed later.
    contents = _read_files(security)
    context = cast("ssl.SSLContext", security.ssl_context())
    # Threads share these two values, so they are replaced together as one tuple.
    loaded = contents, context.wrap_bio
    warned_of = None

    def wrap_bio(*args: Any, **kwargs: Any) -> ssl.SSLObject:
        nonlocal loaded, warned_of
        if (contents := _read_files(security)) != loaded[0]:
            try:
                # Create a new context, because a certificate authority cannot be removed from the old one.
                loaded = contents, cast("ssl.SSLContext", security.ssl_context()).wrap_bio
            except WrongKafkaOptions as error:  # a certificate may be written before its key
                if contents != warned_of:
                    _logger.warning("%s Until then, new connections use their earlier contents.", error)
                warned_of = contents
        return loaded[1](*args, **kwargs)

    # Event loops call this for each connection. A subclass would not do, since truststore replaces the class.
    context.wrap_bio = wrap_bio  # type: ignore[method-assign]
    return context


def _read_files(security: KafkaSecurity) -> list[bytes]:
    """Read the TLS files. Returns an empty list if any of them cannot be read.

    Changes are detected by content, because a renewed file may keep its size and modification time.
    """
    authorities = security.ca_file or ssl.get_default_verify_paths().cafile
    names = authorities, security.certificate_file, security.key_file
    try:
        return [Path(name).read_bytes() for name in names if name]
    except OSError:
        return []
