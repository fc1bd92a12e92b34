"""Opens the archives that record.py has made with the programs of a release. tests/cluster/releases/released_servers.rs runs these tests."""

import hashlib
import os
import shutil
import socket
import ssl
import time
from pathlib import Path

from botocore.exceptions import ClientError
from common import (
    ANNA, AUDITOR, BERT, CARL, CUSTOMER_KEY, DISK_KEY, DISKS, ERIK, FIRST_TOKEN, FRIDA, TWO_DISKS, answer, client, cursor, is_sealed, key_file,
    laptop, network, refusal, serve_s3, sign_in, sign_on, sign_on_with_console, unpack, unpack_with_witness, versions, webhooks,
)
from disks import plug
from hosts import NEAR, main, run, stop, tests_in, until, works
from receiver import Receiver


def assert_has(found, expected, where):
    """Later releases may add fields."""
    if isinstance(expected, dict):
        for name, value in expected.items():
            assert name in found, f"{where}.{name} is missing"
            assert_has(found[name], value, f"{where}.{name}")
    elif isinstance(expected, list):
        assert len(found) == len(expected), f"{where}: {found} instead of {expected}"
        for number, pair in enumerate(zip(found, expected, strict=True)):
            assert_has(*pair, f"{where}[{number}]")
    else:
        assert found == expected, f"{where}: {found!r} instead of {expected!r}"


def tree(top):
    return {str(path.relative_to(top)): path.read_bytes() for path in Path(top).rglob("*") if path.is_file()}


def compare(recorded):
    """Every name, attribute and byte. A DataServer may still be starting."""
    until("all files can be read", lambda: works("minfs sync --exclude=.minfs-events minfs:/ copy"))
    for command, expected in recorded["commands"].items():
        assert_has(answer(command), expected, command)
    found, expected = tree("copy"), tree("files")
    found |= {path: hashlib.sha256(data).digest() for path, data in found.items() if path.startswith("vault/")}
    differing = [path for path in found.keys() | expected.keys() if found.get(path) != expected.get(path)]
    assert expected and not differing, differing
    shutil.rmtree("copy")


def write(path):
    """New blocks must not take the numbers of old ones, so all files are compared again."""
    Path(f"files{path}").write_bytes(os.urandom(400_000))
    until("a file can be written", lambda: works(f"minfs put files{path} {path}"))
    compare({"commands": {}})


def serve_disks(disks, more=""):
    process = serve_s3(disks, more)
    # The first disk, which has the default port, may be missing.
    said = Path("server.log").read_text().splitlines()
    os.environ["MINFS_SERVER"] = next(line.split()[-1] for line in said if line.startswith("minfs ") and "--server" in line)
    return process


def test_disks_are_known_by_their_labels():
    recorded = unpack("15-disks", DISKS)
    # Each disk is at another path than in the release, and in another place on the command line.
    serve_disks(DISKS[::-1])
    compare(recorded)
    until("all shards and replicas are sound", lambda: works("minfs fsck --deep"))
    assert sorted(it["id"] for it in answer("cluster")["data_servers"]) == ["disk1", "disk2", "disk3"]
    until("the shards are counted", lambda: (answer("erasure")["progress"] or {}).get("coded_bytes") == recorded["coded_bytes"])
    assert answer("erasure")["scheme"] == "2+1"
    write("/coded/new")


def test_coded_files_are_read_without_any_one_disk():
    # Each disk has one shard of each block. So each block is decoded from its parity in two of the three rounds.
    for missing in DISKS:
        os.mkdir(f"without-{missing}")
        os.chdir(f"without-{missing}")
        recorded = unpack("15-disks", DISKS)
        run(f"umount {missing}")
        process = serve_disks([name for name in DISKS if name != missing])
        compare(recorded)
        stop(process)
        os.chdir("..")


def test_sse_c_objects_open_only_with_their_key():
    unpack("15-disks", DISKS)
    serve_disks(DISKS)
    until("the ciphertext can be read", lambda: works("minfs get /vault/put got"))
    s3, objects = client(), tree("plaintext")
    assert sorted(objects) == ["parts", "put"]
    for key, plaintext in objects.items():
        name = {"Bucket": "vault", "Key": key}
        assert s3.get_object(**name, **CUSTOMER_KEY)["Body"].read() == plaintext, key
        # This range crosses the border between two parts, or between two segments.
        first = {"parts": 50, "put": 65_000}[key]
        assert s3.get_object(**name, **CUSTOMER_KEY, Range=f"bytes={first}-")["Body"].read() == plaintext[first:], key
        assert "the key is not the one" in refusal(s3.get_object, **name, **CUSTOMER_KEY | {"SSECustomerKey": "w" * 32})
        assert refusal(s3.get_object, **name).startswith("Invalid")
    assert {it["Key"]: it["Size"] for it in s3.list_objects_v2(Bucket="vault")["Contents"]} == {"parts": 300, "put": 66_000}


def test_a_person_signs_in_as_the_same_user():
    users = unpack("15-disks", DISKS)["commands"]["user list"]
    [anna] = [it for it in users["users"] if it["name"] == "corp.anna"]
    assert sorted((it["path"], it["right"]) for it in anna["grants"]) == [("/coded", "read"), ("/shared", "write")]
    provider, option = sign_on()
    serve_disks(DISKS, option)
    assert_has(answer("user list"), users, "before the sign-in")
    until("the files can be read", lambda: works("minfs get /shared/by-anna got"))
    s3 = client(key=sign_in(provider, ANNA))
    assert s3.get_object(Bucket="shared", Key="by-anna")["Body"].read() == b"by anna"
    s3.put_object(Bucket="shared", Key="again")
    assert answer("stat /shared/again")["uid"] == answer("stat /shared/by-anna")["uid"] == anna["uid"]
    assert refusal(s3.put_object, Bucket="coded", Key="refused").startswith("AccessDenied")
    # Another subject with her name is somebody else.
    assert refusal(sign_in, provider, ANNA | {"sub": "2"}).startswith("AccessDenied")
    assert_has(answer("user list"), users, "after the sign-in")


def test_events_go_on_from_the_cursor():
    recorded, receiver = unpack("15-disks", DISKS), Receiver()
    serve_disks(DISKS, webhooks(receiver))
    s3 = client()
    assert_has(s3.get_bucket_notification_configuration(Bucket="events")["QueueConfigurations"], recorded["rules"], "rules")
    expected = {("ObjectCreated:Put", "in-waiting.jpg", 4), ("ObjectRemoved:Delete", "in-removed.jpg", None)}
    until("the events that waited have come", lambda: expected <= set(receiver.events("events")))
    s3.put_object(Bucket="events", Key="in-new.jpg")
    until("the cursor has passed the new object", lambda: cursor() >= int(answer("stat /events/in-new.jpg")["version"]))
    # An event may come twice, but none from before the cursor, and none that the rule leaves out.
    assert set(receiver.events("events")) == expected | {("ObjectCreated:Put", "in-new.jpg", 0)}, receiver.events("events")


def test_an_encrypted_directory_opens_only_with_its_key():
    recorded = unpack("15-encrypted")
    plug("d")
    assert "give --encryption-key-file" in run("minfs server d/minfs", 1)
    assert "wrong key" in run(f"minfs server d/minfs {key_file('f' * 64)}", 1)
    serve_disks(["d/minfs"], key_file(DISK_KEY))
    compare(recorded)
    assert client().head_object(Bucket="secret", Key="empty")["ServerSideEncryption"] == "AES256"
    write("/secret/new")


def test_the_witness_decides_which_disk_is_current():
    recorded = unpack_with_witness("16-network")
    # A server that cannot read the witness says "may be outdated", and refuses the first disk, too.
    assert "/d2 is outdated" in run("minfs server d2", 1)
    process = serve_disks(["d1"])
    compare(recorded)
    stop(process)
    # With both disks, the file that only the second disk still has stays deleted.
    serve_disks(TWO_DISKS[::-1])
    compare(recorded)


def test_an_old_invitation_connects_to_the_same_authority():
    unpack_with_witness("16-network")
    # The server must derive the certificate again.
    os.remove("d1/security/ca.pem")
    serve_disks(["d1"], network())
    assert Path("d1/security/ca.pem").read_text() == Path("ca.pem").read_text()
    assert f"Connected to {NEAR}:9443" in laptop("connect invitation.txt")
    until("the files can be read", lambda: works("minfs get /shared/file got"))
    laptop("get /shared/file by-dora")
    assert Path("by-dora").read_bytes() == Path("files/shared/file").read_bytes()
    laptop("mkdir /shared/of-dora")
    laptop("cat /payroll/file", 11)
    # Other programs, which were given the old certificate, trust the S3 port.
    with socket.create_connection(("127.0.0.1", 9000), 10) as connection:
        ssl.create_default_context(cafile="ca.pem").wrap_socket(connection, server_hostname=NEAR).close()


def readable(key):
    """The buckets that this key may read."""
    s3, found = client(key=key), set()
    for bucket in ("shared", "payroll", "audit"):
        try:
            s3.list_objects_v2(Bucket=bucket)
            found.add(bucket)
        except ClientError as error:
            assert error.response["Error"]["Code"] in ("AccessDenied", "InvalidAccessKeyId"), error
    return found


def test_people_keep_their_memberships_and_keys():
    recorded, (provider, option) = unpack_with_witness("16-network"), sign_on_with_console()
    keys, old = recorded["keys"], {"iat": FIRST_TOKEN}
    serve_disks(["d1"], option)
    assert_has(answer("user list"), recorded["commands"]["user list"], "users")
    # Only the stored memberships say that these tokens are older than the loss of their groups.
    assert readable(sign_in(provider, AUDITOR | old)) == {"shared"}
    assert refusal(sign_in, provider, CARL | old, "ops").startswith("AccessDenied")
    assert readable(sign_in(provider, BERT | old, "ops")) == {"audit"}
    # Keys stop working 30 days after their person's last sign-in, so both people sign in. Anna has no second factor this time, so only her
    # stored membership gives a key the right to /payroll.
    sign_in(provider, ANNA)
    sign_in(provider, BERT, "ops")
    expected = {"password": {"shared"}, "mfa": {"shared", "payroll"}, "bert": {"audit"}, "carl": set()}
    until(f"the keys read {expected}", lambda: {name: readable(key) for name, key in keys.items()} == expected)
    # The old keys still follow her groups.
    assert refusal(sign_in, provider, ANNA | {"groups": []}).startswith("AccessDenied")
    until("her keys have lost their rights", lambda: not readable(keys["password"]) and not readable(keys["mfa"]))


def test_a_person_of_a_shared_user_is_deleted_by_her_subject():
    recorded, (provider, option) = unpack_with_witness("16-network"), sign_on_with_console()
    serve_disks(["d1"], option)
    sign_in(provider, ANNA)
    assert not readable(recorded["keys"]["bert"])
    assert "corp.SUBJECT" in run("minfs user delete corp.bert", 3)
    run(f"minfs user delete corp.{BERT['sub']}")
    assert refusal(sign_in, provider, BERT | {"iat": FIRST_TOKEN}, "ops").startswith("AccessDenied")
    sign_in(provider, BERT | {"iat": int(time.time()) + 2}, "ops")
    assert not readable(recorded["keys"]["bert"])


def test_sealed_blocks_and_an_imported_bucket_are_read():
    recorded = unpack_with_witness("17-site")
    serve_disks(TWO_DISKS)
    compare(recorded)
    assert is_sealed()
    until("all replicas match their checksums", lambda: works("minfs fsck --deep"))
    assert versions(client(), "imported") == recorded["versions"]
    [held] = [it for it in recorded["versions"] if it["Key"] == "held"]
    assert refusal(client().delete_object, Bucket="imported", Key="held", VersionId=held["VersionId"]).startswith("AccessDenied")
    write("/shared/new")


def test_stored_claims_decide_what_a_key_may_do():
    recorded = unpack_with_witness("17-site")
    provider, option = sign_on_with_console()
    keys = recorded["keys"]
    serve_disks(TWO_DISKS, option)
    # Only the stored record of her deletion says that this token is too old.
    assert "has deleted this person" in refusal(sign_in, provider, FRIDA | {"iat": FIRST_TOKEN})
    # Keys stop working 30 days after their person's last sign-in. Neither person has a second factor this time.
    sign_in(provider, ERIK)
    sign_in(provider, FRIDA | {"iat": int(time.time())})
    expected = {"password": {"shared"}, "mfa": {"shared", "payroll"}, "deleted": set()}
    until(f"the keys read {expected}", lambda: {name: readable(key) for name, key in keys.items()} == expected)


def test_each_step_of_a_follower_is_extracted():
    recorded = unpack("17-site")
    run("minfs backup verify --read-data second-site")
    for number, (moment, digests) in enumerate(recorded["steps"].items()):
        run(f"minfs backup extract --at {moment} second-site /shared step-{number}")
        assert {path: hashlib.sha256(data).hexdigest() for path, data in tree(f"step-{number}").items()} == digests, moment


def test_a_site_is_restored_from_the_steps_of_a_follower():
    recorded = unpack("17-site")
    serve_disks(["restored"], "--restore second-site")
    compare({"commands": {}})
    assert versions(client(), "imported") == recorded["versions"]


if __name__ == "__main__":
    main(tests_in(globals()), at_once=2)
