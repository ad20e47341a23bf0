"""Cleans the exceptions in the records of all of Tidelog's loggers, before any log handler gets them."""

import logging
from functools import cache
from typing import Any

from tidelog.client.sentry import guard_sentry
from tidelog.handler.tracebacks import attach_error
from tidelog.util.redaction import DEFAULT_REDACTOR, is_ours


@cache
def guard_log_records() -> None:
    """From now on, clean each exception that is passed to one of Tidelog's loggers as `exc_info`.

    It has come through Tidelog and its libraries, whose variables hold payloads and passwords. A filter
    would not do, because the filters of a logger do not apply to the loggers below it.
    """
    create = logging.getLogRecordFactory()

    def create_and_clean(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = create(*args, **kwargs)
        guard_sentry()  # the application may have imported it since
        if record.exc_info and is_ours(record.name) and (error := record.exc_info[1]) is not None:
            attach_error(record, error, DEFAULT_REDACTOR, hides_all=True)
        return record

    logging.setLogRecordFactory(create_and_clean)
