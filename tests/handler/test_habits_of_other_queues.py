"""Handlers that were written for arq or FastAPI keep working as they are declared, and get advice."""

from functools import wraps

import pytest
from fastapi import Depends

from tidelog import App, JobContext
from tidelog.testing import SyncHarness


def test_a_missing_argument_names_an_untyped_ctx_as_the_cause():
    app = App()
    arq = app.job("arq")(lambda ctx, user: [ctx, user])
    with pytest.raises(TypeError, match=r"missing .*'user'.*`ctx: JobContext`"):
        arq.job(7)
    with SyncHarness(app) as h:
        assert h.call(arq.job("a", 7)) == ["a", 7]

    @app.job("typed")
    def typed(ctx: JobContext, user: int) -> None: ...

    with pytest.raises(TypeError, match=r"'user'$"):
        typed.job()


def test_a_default_of_depends_gets_one_warning(caplog):
    app, dependency = App(), Depends(dict)

    def handler(db=dependency):
        return db is dependency

    work = app.job("work")(handler)
    with SyncHarness(app) as h:
        assert h.call(work.job()) is True
    [warning] = [each.message for each in caplog.records if each.levelname == "WARNING"]
    assert "'db' of job 'work'" in warning

    caplog.clear()
    app.job("injected")(wraps(handler)(lambda: handler({})))
    assert not caplog.records, "a decorator may resolve the dependency"
