"""Tests the creation of directories on a real file system."""

import os
from concurrent.futures import ThreadPoolExecutor

from dledger_py.storage import RealFiles


def test_several_threads_can_create_the_same_directory(tmp_path):
    paths = [str(tmp_path / str(number // 4) / "archive") for number in range(200)]

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(RealFiles().make_directory, paths))

    assert 50 == len(list(tmp_path.glob("*/archive")))


def test_another_process_can_create_the_directory_first(tmp_path, monkeypatch):
    mkdir = os.mkdir

    def lose_race(*arguments):
        mkdir(*arguments)
        mkdir(*arguments)

    monkeypatch.setattr(os, "mkdir", lose_race)
    RealFiles().make_directory(str(tmp_path / "data/broker-a"))

    assert (tmp_path / "data/broker-a").is_dir()
