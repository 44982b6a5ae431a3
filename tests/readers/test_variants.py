"""A file is read the same however it was saved, or is rejected with the line and the cause."""

import random
import re
import ssl
import textwrap

import pytest
import trustme

from dledger_py.admin.sites.export_files import InvalidExport
from dledger_py.archive.s3_store import _read_ca
from dledger_py.client.errors import InvalidSetting
from dledger_py.client.transport.tls import make_context
from dledger_py.cluster.errors import ClusterError
from dledger_py.migration.errors import MigrationRefused
from dledger_py.runtime.settings import SettingsError
from tests.readers.formats import FORMATS, SECRET, read_as

SEED = 7
ENCODINGS = ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32")
REFUSALS = (
    ValueError,
    SettingsError,
    InvalidSetting,
    ClusterError,
    MigrationRefused,
    InvalidExport,
    SystemExit,
)


@pytest.mark.parametrize("name", FORMATS)
def test_encodings_line_endings_and_blanks_do_not_change_the_result(name, tmp_path):
    file_format, choose = FORMATS[name], random.Random(SEED).choice
    expected = read_as(file_format, file_format.sample.encode(), tmp_path)
    for encoding in ENCODINGS:
        for newline in ("\n", "\r\n", "\r"):
            lines = [line + choose(("", " ", "\t")) for line in file_format.sample.splitlines()]
            text = newline.join(lines) + newline * choose((0, 1, 3))

            assert expected == read_as(file_format, text.encode(encoding), tmp_path), (SEED, text)


# An export is read as a stream, so its JSON parser finds the damage.
@pytest.mark.parametrize("name", [name for name in FORMATS if name != "site export"])
@pytest.mark.parametrize(
    "damage, complaint", [(b"\x81\xff", "line 2: .*UTF-8"), (b"\0", "line 2: found a NUL byte")]
)
def test_damage_is_reported_with_its_line_and_without_a_secret(
    name, damage, complaint, tmp_path, capsys
):
    file_format = FORMATS[name]
    lines = file_format.sample.encode().split(b"\n")
    lines[1] = lines[1][:-2] + damage + lines[1][-2:]

    with pytest.raises(REFUSALS) as caught:
        read_as(file_format, b"\n".join(lines), tmp_path)

    message = str(caught.value) + capsys.readouterr().err
    assert re.search(complaint, message)
    assert SECRET[:7] not in message


@pytest.mark.parametrize(
    "name, old, new, complaint",
    [
        ("broker.conf for an import", "broker-b", '"broker-b"', "line 3: .*remove the quotes"),
        ("broker.conf as settings", "broker-b", '"broker-b"', "line 3: .*remove the quotes"),
        ("broker.conf for an import", "broker-b", "broker-b # new", "line 3: .*its own line"),
        ("bucket credentials", f"= {SECRET}", SECRET, "line 3: expected lines such as"),
        ("cluster.json", '"Shop"', "\u201cShop\u201d", "line 8, .*straight double quotes"),
        ("cluster.json", ': "Shop"', ':\u00a0"Shop"', r"line 8, .*found '\\xa0"),
        ("settings", "48", "48 hours", "broker.toml: .*line 4, .*quotes around .* a unit"),
        ("credentials", f'"{SECRET}"', SECRET, "shop.toml: .*line 2, .*including the quotes"),
        ("secret file", "# The shop", "#" * 40, "line 1: a comment must start with # and a space"),
        ("secret file", "retired ", "#", "line 4: a comment must start with # and a space"),
        ("secret file", "mq1 mq2", "mq1, mq2", "line 2: separate the machines with spaces"),
        ("secret file", "mq2", "mq2 # new", "line 2: separate the machines with spaces"),
        ("site export", '"site"', "\0", "export.jsonl, line 2: "),
        ("cluster.json", '"cluster_name"', '"name"', "the key 'cluster_name' is missing"),
    ],
)
def test_a_mistake_is_named(name, old, new, complaint, tmp_path):
    with pytest.raises(REFUSALS, match=complaint):
        read_as(FORMATS[name], FORMATS[name].sample.replace(old, new).encode(), tmp_path)


@pytest.mark.parametrize(
    "name, old, new",
    [
        ("broker.conf for an import", b"first", "第一".encode("gbk")),
        ("broker.conf for an import", b"10.0.0.1:9876", b'"\x81\xff" # not needed'),
        ("cluster key", b"\n", b"\n\xef\xbb\xbf"),
        ("bucket credentials", b"= shop", b"= shop  # rotated in May"),
    ],
)
def test_text_that_is_not_used_does_not_matter(name, old, new, tmp_path):
    sample = FORMATS[name].sample.encode()

    expected = read_as(FORMATS[name], sample, tmp_path)

    assert expected == read_as(FORMATS[name], sample.replace(old, new), tmp_path)


def test_an_import_rejects_a_value_in_a_legacy_code_page(tmp_path):
    with pytest.raises(MigrationRefused, match=r"broker\.conf: line 1: invalid UTF-8"):
        read_as(FORMATS["broker.conf for an import"], b"brokerName=Caf\xe9", tmp_path)


PEM = trustme.CA().cert_pem.bytes()
USABLE_PEM = {
    "byte-order mark": PEM.decode().encode("utf-8-sig"),
    "joined": PEM.decode().encode("utf-8-sig") * 2,
    "CRLF": PEM.replace(b"\n", b"\r\n"),
    "no final newline": PEM.rstrip(),
    "comment in a code page": b"# Z\xfcrich\n" + PEM,
}
UNUSABLE_PEM = {
    "DER": ssl.PEM_cert_to_DER_cert(PEM.decode()),
    "empty": b"",
    "indented": textwrap.indent(PEM.decode(), "  ").encode(),
    "one line": PEM.replace(b"\n", b"\\n"),
    "truncated": PEM[:200],
}


@pytest.mark.parametrize("name", USABLE_PEM)
def test_a_ca_file_is_read_as_editors_save_it(name, tmp_path):
    path = tmp_path / "ca.pem"
    path.write_bytes(USABLE_PEM[name])

    trusted = make_context(str(path), None, None).get_ca_certs(binary_form=True)

    assert [ssl.PEM_cert_to_DER_cert(PEM.decode())] == trusted
    # The bucket's library recognises a block only at the start of a line.
    assert set(PEM.splitlines()) <= set(_read_ca(str(path)).splitlines())


@pytest.mark.parametrize("name", UNUSABLE_PEM)
def test_an_unusable_ca_file_is_rejected_with_advice(name, tmp_path):
    path, complaint = tmp_path / "ca.pem", r"ca\.pem.*complete, unindented blocks.*convert a DER"
    path.write_bytes(UNUSABLE_PEM[name])

    with pytest.raises(InvalidSetting, match=complaint):
        make_context(str(path), None, None)
    with pytest.raises(ValueError, match=complaint):
        _read_ca(str(path))


def test_a_ca_file_from_powershell_is_rejected_with_the_encoding_to_use(tmp_path):
    (tmp_path / "ca.pem").write_text(PEM.decode(), "utf-16")

    with pytest.raises(InvalidSetting, match=r"ca\.pem.*must be saved as UTF-8"):
        make_context(str(tmp_path / "ca.pem"), None, None)
