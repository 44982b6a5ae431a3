"""An `ObjectStore` on a `FileSystem`, for tests of chunks and of the stores' contract."""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress

from attrs import frozen

from dledger_py.archive.file_writer import TEMPORARY_SUFFIX, write_file
from dledger_py.archive.object_store import (
    ObjectNotFound,
    ObjectStoreError,
    StoredObject,
    check_name,
    is_name,
    is_stored,
)
from dledger_py.storage.files import FileSystem


@frozen(eq=False)
class FolderStore:
    """An `ObjectStore` that keeps each object in a file. The first `put` creates the folder.

    Only one `put` may be in progress for each name.
    """

    files: FileSystem
    directory: str

    @property
    def location(self) -> str:
        return self.directory

    def put(self, name: str, parts: Sequence[bytes]) -> None:
        if is_stored(self, name, b"".join(parts)):
            return
        try:
            self.files.make_directory(self.directory)
            write_file(self.files, self.directory, name, parts)
        except OSError as error:
            raise ObjectStoreError(f"cannot write {self._path(name)}: {error}") from error

    def read(self, name: str, start: int, size: int) -> bytes:
        with self._translating("read", name), closing(self.files.open(self._path(name))) as file:
            return file.pread(size, start)

    def size(self, name: str) -> int:
        with self._translating("read", name), closing(self.files.open(self._path(name))) as file:
            return file.size()

    def delete(self, name: str) -> None:
        with suppress(ObjectNotFound), self._translating("delete", name):
            self.files.remove(self._path(name))
            self.files.fsync_directory(self.directory)

    def list(self) -> list[StoredObject]:
        objects = []
        for name in filter(is_name, self._names()):
            with suppress(ObjectNotFound):  # Another thread has just deleted it.
                objects.append(StoredObject(name=name, size_bytes=self.size(name)))
        return objects

    def remove_unfinished(self) -> None:
        """Remove the files of writes that a crash interrupted. No `put` may be in progress."""
        for name in self._names():
            if name.endswith(TEMPORARY_SUFFIX):
                with self._translating("delete", name):
                    self.files.remove(f"{self.directory}/{name}")

    def _names(self) -> Sequence[str]:
        with suppress(ObjectNotFound), self._translating("list", ""):
            return self.files.list(self.directory)
        return ()

    def _path(self, name: str) -> str:
        return f"{self.directory}/{check_name(name)}"

    @contextmanager
    def _translating(self, action: str, name: str) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError as error:
            raise ObjectNotFound(f"{self.directory}/{name} does not exist") from error
        except OSError as error:
            raise ObjectStoreError(f"cannot {action} {self.directory}/{name}: {error}") from error
