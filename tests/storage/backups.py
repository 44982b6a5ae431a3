"""Creates logs, and takes backups of them."""

from chaos.doubles.fault_injection import FaultyFiles
from dledger_py.backup.backup import BackupResult, back_up
from dledger_py.storage import Identity
from dledger_py.storage.formats import End
from dledger_py.storage.snapshots import open_snapshots
from tests.storage.log_harness import DIRECTORY, ME, LogModel

TO = "backup"
TAKEN = "2031-05-06T07:08:09+00:00"

FOLDER = "new"
NEW = Identity(cluster="another", group="group-9", member="n7")
PAYLOAD = b"who they are now"


def create_model(*, commit: int, snapshot: int = 0, stop: bool = False) -> LogModel:
    """Create eleven entries in four segments, of which `commit` are known to be committed."""
    model = LogModel(FaultyFiles())
    model.open()
    # A real directory has this file once it has been locked.
    model.files.put(f"{DIRECTORY}/LOCK", b"")
    model.append(1, 100, 0, 700)
    model.append(2, 30, 750)
    model.append(2, 60)
    model.append(3, 50, 12, 600, 20, 5)
    save(model, commit)
    if snapshot:
        take_snapshot(model, snapshot)
    if stop:
        model.opened.close()
    return model


def save(model: LogModel, commit: int) -> None:
    model.opened.hard_state_file.save(4, "n1", commit)


def take_snapshot(model: LogModel, index: int) -> None:
    (entry,) = model.opened.log.read(index, 1)
    place = End(
        index=index,
        term=entry.term,
        position=entry.position + len(entry.raw),
        crc=end_at(model, index).crc,
    )
    open_snapshots(model.files, f"{DIRECTORY}/snapshots", ME).write(place, (b"state" * 300,))


def end_at(model: LogModel, index: int) -> End:
    (entry,) = model.opened.log.read(index, 1)
    crc = int.from_bytes(bytes(entry.raw[36:40]), "big")
    return End(index, entry.term, entry.position + len(entry.raw), crc)


def take_backup(model: LogModel, **more) -> BackupResult:
    options = {"taken": TAKEN, "members_of": lambda payload: ("n0", "n1")} | more
    return back_up(model.files, DIRECTORY, TO, **options)


def segments_of(files: FaultyFiles, directory: str) -> list[str]:
    names = files.list(directory)
    return [f"{directory}/{name}" for name in names if name.endswith(".log")]
