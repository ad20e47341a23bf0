"""The recommended installation leaves most of a default Postgres's 100 connections to its application."""

import pytest
from bench.recommended import measure


@pytest.mark.long
@pytest.mark.usefixtures("own_postgres")
@pytest.mark.timeout(300)
async def test_two_hosts_and_four_web_processes_take_at_most_40_connections_and_60_in_a_deploy():
    before, during = await measure()
    assert before.total() <= 40
    assert during.total() <= 60
