"""A writer notices a store that is not the installation's, and an object store gets few requests."""

import asyncio
import errno
import multiprocessing
import shutil
from unittest.mock import Mock, patch

import fsspec
import pytest
from fsspec.implementations.local import LocalFileSystem

from tidelog import App, Settings, StoreUnavailable, ValueUnreadable, outbox
from tidelog.client.sending.encoding import open_codec
from tidelog.monitor.connections import Connections
from tidelog.values.stores import FileValues


def enqueue(folder):
    """Enqueue a large payload in an outbox, and return how many statements that took."""
    echo = App(Settings(large_values=str(folder))).job("echo")(lambda text: text)
    outbox.enqueue(connection := Mock(["execute"]), echo.job("x" * 100_000))
    return connection.execute.call_count


def test_a_writer_refuses_a_volume_that_is_not_mounted(tmp_path):
    with pytest.raises(StoreUnavailable, match=r"volume is mounted.*`tidelog init`"):
        enqueue(tmp_path / "missing")
    assert not list(tmp_path.iterdir())


def test_the_outbox_refuses_an_empty_mount_point_until_init(tmp_path):
    with pytest.raises(StoreUnavailable, match="volume is mounted"):
        enqueue(tmp_path)
    assert not list(tmp_path.iterdir())
    asyncio.run(FileValues(str(tmp_path), "tidelog").create())
    assert enqueue(tmp_path) == 1


async def test_a_client_and_the_monitor_refuse_an_empty_mount_point(tmp_path):
    settings = Settings(large_values=str(tmp_path))
    async with open_codec(None, settings) as codec:
        with pytest.raises(StoreUnavailable, match="volume is mounted"):
            await codec.large.put(b"1")
    with pytest.raises(StoreUnavailable, match="volume is mounted"):
        await Connections(settings).codec.large.put(b"1")
    assert not list(tmp_path.iterdir())


def test_a_writer_notices_that_its_volume_has_gone(tmp_path):
    asyncio.run(FileValues(str(tmp_path), "tidelog").create())
    assert enqueue(tmp_path) == 1
    shutil.rmtree(tmp_path / "tidelog")
    with pytest.raises(StoreUnavailable):
        enqueue(tmp_path)


@pytest.mark.parametrize("folder", ["installations", "large-values"])
def test_a_store_of_release_0_5_0_needs_no_init(tmp_path, folder):
    (tmp_path / "tidelog" / folder).mkdir(parents=True)
    assert enqueue(tmp_path) == 1
    assert len(list((tmp_path / "tidelog/large-values").iterdir())) == 1


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_failed_write_leaves_no_file(tmp_path, code):
    asyncio.run(FileValues(str(tmp_path), "tidelog").create())
    assert enqueue(tmp_path) == 1
    before = set(tmp_path.rglob("*"))
    with patch("os.fsync", side_effect=OSError(code, "The disk failed")), pytest.raises(StoreUnavailable):
        enqueue(tmp_path)
    assert set(tmp_path.rglob("*")) == before


def test_a_writer_needs_no_right_to_list(tmp_path):
    (tmp_path / "tidelog").mkdir()
    with patch.object(LocalFileSystem, "ls", side_effect=PermissionError("Access Denied")):
        assert enqueue(tmp_path) == 1


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_an_outbox_opens_the_store_once_in_each_process(tmp_path):
    def in_child():
        enqueue(tmp_path)
        assert opened.call_count == 2

    (tmp_path / "tidelog/installations").mkdir(parents=True)
    with patch("fsspec.url_to_fs", wraps=fsspec.url_to_fs) as opened:
        assert [enqueue(tmp_path) for _ in range(3)] == [1] * 3
        assert opened.call_count == 1
        child = multiprocessing.get_context("fork").Process(target=in_child)
        child.start()
        child.join(60)
    assert child.exitcode == 0


async def test_an_empty_object_is_damage_although_it_has_no_range(tmp_path):
    def cat_file(_files, _path, start=None):
        ranges.append(start)
        if start is not None:
            raise OSError(errno.EINVAL, "The requested range is not satisfiable")
        return b""

    ranges = []
    async with open_codec(None, Settings(large_values=str(tmp_path))) as codec:
        await codec.large.store.create()
        reference = await codec.store(b'"text"')
        with (
            patch.object(LocalFileSystem, "cat_file", cat_file),
            pytest.raises(ValueUnreadable, match="checksum"),
        ):
            await codec.load(reference)
    assert ranges == [0, None]
