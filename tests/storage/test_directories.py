"""Tests the creation of directories on a real file system."""

from concurrent.futures import ThreadPoolExecutor

from dledger_py.storage import RealFiles


def test_several_threads_can_create_the_same_directory(tmp_path):
    paths = [str(tmp_path / str(number // 4) / "archive") for number in range(200)]

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(RealFiles().make_directory, paths))

    assert 50 == len(list(tmp_path.glob("*/archive")))
