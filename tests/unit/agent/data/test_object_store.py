"""Folders in a real S3 server."""

import os
import random
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from botocore.stub import Stubber

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.chunks.disks import DiskBlob, receive_disk
from prism_agent.data.chunks.fetcher import DataUnavailableError, Fetcher
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.object_store.bucket import Bucket, Location, ObjectStoreError, parse_location
from prism_agent.data.object_store.folders import Record, StoreSource
from prism_agent.data.object_store.upload import remove_folder, write_folder
from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import MIB
from tests.rigs.fakes.object_store import ObjectStore, run_object_store
from tests.unit.agent.data.chunks.senders import make_disk

NEVER = threading.Event()
A, B, C = (letter * 32 for letter in "abc")


@pytest.fixture
def store() -> Iterator[ObjectStore]:
    with run_object_store() as running:
        yield running


def write(store: ObjectStore, folder: str, blob: DiskBlob, *bases: str) -> list[str]:
    record = Record(reference="snapshot://ready", layers=[(blob.id, 0)])
    return write_folder(store.bucket(), folder, record, [blob], bases, NEVER)


def check_readable(store: ObjectStore, folder: str, blob: DiskBlob) -> None:
    target = Path(f"{blob.path}-copy")
    target.unlink(missing_ok=True)
    fetcher = Fetcher(ChunkStore(target.parent / "chunks"), lambda _: ())
    sources = [StoreSource(store.bucket(), folder)]
    receive_disk(fetcher, DiskBlob(target, fetcher.read_index(blob.id, sources)), sources, NEVER)
    assert target.read_bytes() == Path(blob.path).read_bytes()


def test_the_store_is_reached_through_the_proxy_of_the_node(
    store: ObjectStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    location = parse_location(store.url, "url")
    monkeypatch.setenv("http_proxy", location.endpoint)
    monkeypatch.setenv("no_proxy", "other.invalid")
    Bucket(Location(location.name, "http://127.0.0.1:9")).write("key", b"data")
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    assert store.bucket().read("key", 4) == b"data"


def test_credentials_can_come_after_the_start(
    store: ObjectStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as without:
        without.delenv("AWS_ACCESS_KEY_ID")
        without.setenv("AWS_EC2_METADATA_DISABLED", "true")
        for name in ("AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"):
            without.setenv(name, os.devnull)
        bucket = Bucket(parse_location(store.url, "url"))
    bucket.write("key", b"data")
    assert bucket.read("key", 4) == b"data"


def test_a_store_may_say_that_an_object_to_remove_is_missing(store: ObjectStore) -> None:
    bucket = store.bucket()
    with Stubber(vars(bucket)["_writer"]) as answers:
        for code in ("NoSuchKey", "NoSuchBucket"):
            answers.add_client_error("delete_object", code, http_status_code=404)
        bucket.remove("key")
        with pytest.raises(ObjectStoreError, match="NoSuchBucket"):
            bucket.remove("key")


def test_a_second_copy_sends_only_what_has_changed(store: ObjectStore, tmp_path: Path) -> None:
    first = make_disk(tmp_path / "1")
    second = make_disk(tmp_path / "2", (5 * MIB, b"changed"))
    third = make_disk(tmp_path / "3", (5 * MIB, b"changed"), (9 * MIB, b"too"))
    assert write(store, A, first) == []
    before = store.written_bytes
    assert write(store, B, second, A) == [A]
    assert write(store, C, third, B) == [A, B]
    assert store.written_bytes - before < 3 * CHUNK_BYTES
    for folder, blob in ((A, first), (B, second), (C, third)):
        check_readable(store, folder, blob)
    remove_folder(store.bucket(), C)
    assert store.folders() == {A, B}


def test_a_folder_is_not_kept_for_less_than_half_of_it(store: ObjectStore, tmp_path: Path) -> None:
    write(store, A, make_disk(tmp_path / "1"))
    second = make_disk(tmp_path / "2", (3 * MIB, random.Random(2).randbytes(12 * MIB)))
    assert write(store, B, second, A) == []
    remove_folder(store.bucket(), A)
    check_readable(store, B, second)


def test_what_a_base_has_lost_is_sent_again(store: ObjectStore, tmp_path: Path) -> None:
    blob = make_disk(tmp_path / "disk")
    write(store, A, blob)
    store.bucket().remove(f"{A}/1")
    assert write(store, B, blob, C, A) == [A]
    check_readable(store, B, blob)


def test_a_copy_that_fails_has_no_record(store: ObjectStore, tmp_path: Path) -> None:
    blob = make_disk(tmp_path / "disk")
    store.fault = "refuses"
    with pytest.raises(ObjectStoreError, match=r"^it answers AccessDenied$"):
        write(store, A, blob)
    store.fault = ""
    with open(blob.path, "r+b") as file:
        file.seek(20 * MIB)
        file.write(b"damaged")
    with pytest.raises(ObjectStoreError, match="the data on the node is damaged"):
        write(store, B, blob)
    assert sorted(store.objects()) == [f"{B}/0", f"{B}/1"]


@pytest.mark.parametrize(
    ("fault", "problem"),
    [("lies", "it sends wrong data"), ("breaks", "it cannot be used"), ("hangs", "Timeout")],
)
def test_a_read_fails_in_time_if_the_store_does(
    store: ObjectStore, tmp_path: Path, fault: str, problem: str
) -> None:
    blob = make_disk(tmp_path / "disk")
    write(store, A, blob)
    store.fault = fault
    began_s = time.monotonic()
    with pytest.raises(DataUnavailableError, match=f"the object store: .*{problem}"):
        check_readable(store, A, blob)
    assert time.monotonic() - began_s < 30
    store.fault = ""
    check_readable(store, A, blob)


@pytest.mark.parametrize("content", [b"", b"\x28\xb5\x2f\xfd" + bytes(40), b"{}"])
def test_a_damaged_table_is_wrong_data(store: ObjectStore, tmp_path: Path, content: bytes) -> None:
    blob = make_disk(tmp_path / "disk")
    store.bucket().write(f"{A}/{blob.id}", content)
    with pytest.raises(DataUnavailableError, match="it sends wrong data"):
        check_readable(store, A, blob)


def test_locations() -> None:
    assert parse_location("s3://data/a/b/", "flag") == Location("data/a/b")
    assert parse_location("http://h:9/data", "flag") == Location("data", "http://h:9")
    for text in ("data", "s3://", "https://h", "s3://data/../a", "https://me:hidden@h/data"):
        with pytest.raises(InvalidArgumentError, match="flag: use s3://") as raised:
            parse_location(text, "flag")
        assert "hidden" not in raised.value.message


@pytest.mark.parametrize("port", ["abc", "0", "65536"])
def test_a_location_with_an_invalid_port_is_refused(port: str) -> None:
    with pytest.raises(InvalidArgumentError, match="flag: use s3://"):
        parse_location(f"http://h:{port}/data", "flag")
