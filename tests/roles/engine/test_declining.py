"""An engine that cannot serve a partition leaves it to the others."""

from dataclasses import replace
from pathlib import Path

import pytest
from tests.at_work import at_work
from tests.providers.waiting import until
from tests.roles.engine.house import FAST, House

pytestmark = pytest.mark.parametrize("cluster", ["postgres", "kafka"], indirect=True)


def break_store(house: House, folder: Path, partition: int) -> list[Path]:
    """Put files where the store of a partition and its alternatives would be."""
    folder.mkdir()
    name = f"{house.topics.prefix}-{partition}"
    files = [folder / name, *(folder / f"{name}-{number}" for number in range(1, 100))]
    for file in files:
        file.touch()
    return files


async def test_a_healthy_engine_takes_the_partition(wide_house: House, tmp_path: Path, caplog) -> None:
    house = wide_house
    house.store = tmp_path / "bad"
    break_store(house, house.store, 0)
    bad = await house.engine()
    house.store = tmp_path / "good"
    good = await house.engine()
    async with at_work(bad):
        # Alone, it keeps the partitions that it can serve.
        await until(lambda: "cannot serve partition 0" in caplog.text and bad.serving == {1, 2, 3})
        async with at_work(good):
            await until(lambda: 0 in good.serving and good.serving | bad.serving == {0, 1, 2, 3})
        await until(lambda: bad.serving == {1, 2, 3})
    (error,) = [record for record in caplog.records if "cannot serve" in record.message]
    assert error.levelname == "ERROR"
    assert "TIDELOG_STORE" in error.message


@pytest.mark.long
async def test_it_takes_its_share_again_later(wide_house: House, tmp_path: Path, caplog) -> None:
    house = wide_house
    async with house.running() as good:
        house.store = tmp_path / "store"
        house.store.touch()
        bad = await house.engine(settings=replace(FAST, declined=3))
        bad.keeps_copies = False  # with copies, it would never get a partition that it cannot store
        async with at_work(bad):
            await until(lambda: "cannot serve" in caplog.text and len(good.serving) == 4)
            assert not bad.is_ready  # although it has no partition, like a standby
            house.store.unlink()
            await until(lambda: len(bad.serving) == len(good.serving) == 2)
            await until(lambda: bad.is_ready)


@pytest.mark.long
async def test_a_partition_that_no_engine_can_serve_stops_no_other(
    wide_house: House, tmp_path: Path, caplog
) -> None:
    house = wide_house
    house.store = tmp_path / "store"
    files = break_store(house, house.store, 0)
    one, other = await house.engine(), await house.engine()
    async with at_work(one), at_work(other):
        await until(lambda: caplog.text.count("cannot serve partition 0") == 2)
        await until(lambda: one.serving | other.serving == {1, 2, 3})
        for file in files:
            file.unlink()
        await until(lambda: one.serving | other.serving == {0, 1, 2, 3})
