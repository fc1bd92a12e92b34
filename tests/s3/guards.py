"""One user cannot stop the gateway or reach another user: limits, signatures, and what writers have stored.

Usage: guards.py ENDPOINT [NAME...], like behaviour.py. GATEWAY_PID names the process. The buckets `forged` and `small` are
prepared by `tests/cluster/s3/s3_guards.rs`.
"""

import base64
import concurrent.futures
import datetime
import email.utils
import hashlib
import hmac
import http.client
import os
import pathlib
import socket
import time
import urllib.parse
import xml.etree.ElementTree
import zlib

import botocore.auth
from behaviour import ENDPOINT, MIB, S3, content, keys, main, put, refused
from botocore.awsrequest import AWSRequest
from protocol import KEY, ONCE, V4, post, presigned, send, unsigned

HOST = urllib.parse.urlsplit(ENDPOINT)
FORM = {"Content-Type": "multipart/form-data; boundary=x"}
WEEK = 7 * 24 * 3600


def begun(method, url, headers, body=b""):
    """A connection with the beginning of a request."""
    connection = socket.create_connection((HOST.hostname, HOST.port), timeout=60)
    lines = "".join(f"{name}: {value}\r\n" for name, value in ({"Host": HOST.netloc} | headers).items())
    connection.sendall(f"{method} {url.removeprefix(ENDPOINT)} HTTP/1.1\r\n{lines}\r\n".encode() + body)
    return connection


def code_of(connection):
    answer = http.client.HTTPResponse(connection)
    answer.begin()
    return xml.etree.ElementTree.fromstring(answer.read()).findtext("{*}Code")


def head_of_form(fields):
    head = "--x\r\nContent-Disposition: form-data; name="
    return ("".join(f'{head}"{name}"\r\n\r\n{value}\r\n' for name, value in fields.items()) + f'{head}"file"\r\n\r\n').encode()


def texts(path, element):
    """Of an answer, which must be well-formed."""
    answer = send("GET", path)
    assert answer.status == 200, (path, answer.body)
    return [found.text for found in xml.etree.ElementTree.fromstring(answer.body).iterfind(f".//{{*}}{element}")]


# --- Signatures ---


def test_an_unsigned_header_is_refused(bucket):
    put(bucket, "pay", body=b"not for the uploader")
    target = {"Bucket": bucket, "Key": "k"}
    signed = AWSRequest("PUT", f"{ENDPOINT}/{bucket}/k")
    botocore.auth.S3SigV4Auth(KEY, "s3", "us-east-1").add_auth(signed)
    version_4, version_2 = (one.generate_presigned_url("put_object", target) for one in (V4, S3))
    for added in ({"x-amz-copy-source": f"{bucket}/pay"}, {"x-amz-meta-a": "b"}, {"x-amz-tagging": "a=b"}):
        for url, headers in ((version_4, {}), (signed.url, dict(signed.headers))):
            answer = unsigned("PUT", url, headers | added)
            assert (answer.status, answer.code) == (403, "AccessDenied") and next(iter(added)) in answer.message
    assert unsigned("PUT", version_2, {"x-amz-copy-source": f"{bucket}/pay"}).status == 403
    assert unsigned("PUT", f"{version_2}&acl&acl").status == 403
    assert keys(bucket)[0] == ["pay"]
    assert unsigned("PUT", version_4, {"x-amz-content-sha256": "UNSIGNED-PAYLOAD", "Content-Type": "a/b"}).status == 200


def test_signatures_expire(bucket):
    put(bucket, "k")
    for signer, life, status in ((V4, WEEK, 200), (V4, WEEK + 1, 400), (S3, WEEK, 200), (S3, WEEK + 1000, 400), (S3, -5, 403)):
        url = signer.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "k"}, ExpiresIn=life)
        assert unsigned("GET", url).status == status, url
    for age, code in ((800, None), (1000, "RequestTimeTooSkewed"), (-1000, "RequestTimeTooSkewed")):
        date = email.utils.formatdate(time.time() - age, usegmt=True)
        signature = base64.b64encode(hmac.digest(KEY.secret_key.encode(), f"GET\n\n\n{date}\n/{bucket}/k".encode(), "sha1"))
        headers = {"Date": date, "Authorization": f"AWS {KEY.access_key}:{signature.decode()}"}
        assert unsigned("GET", f"/{bucket}/k", headers).code == code


def test_a_signature_of_version_2_may_have_the_date_of_s3cmd(bucket):
    date = email.utils.format_datetime(datetime.datetime.now(datetime.UTC))
    for secret, signed, status in ((KEY.secret_key, bucket, 200), (KEY.secret_key, f"{bucket}/", 200),
                                   (KEY.secret_key, "other", 403), ("wrong", bucket, 403)):
        signature = base64.b64encode(hmac.digest(secret.encode(), f"GET\n\n\n\nx-amz-date:{date}\n/{signed}".encode(), "sha1"))
        headers = {"x-amz-date": date, "Authorization": f"AWS {KEY.access_key}:{signature.decode()}"}
        assert unsigned("GET", f"/{bucket}", headers).status == status, (secret, signed)


# --- Cost ---


def test_too_much_is_refused_before_it_arrives(bucket):
    fields = S3.generate_presigned_post(bucket, "k")["fields"]
    for url, headers, body, code in [
        (presigned("POST", f"{bucket}?delete"), {"Content-Length": 8 * MIB + 1}, b"", "MaxMessageLengthExceeded"),
        (f"/{bucket}", FORM | {"Content-Length": 60 * MIB}, head_of_form({"key": "k"}), "AccessDenied"),
        (f"/{bucket}", FORM | {"Content-Length": 65 * MIB}, head_of_form(fields), "EntityTooLarge"),
    ]:
        assert code_of(begun("POST", url, headers, body)) == code
    assert [unsigned("GET", f"/{bucket}?" + "a&" * count).status for count in (500, 501)] == [403, 400]


def test_the_largest_requests_are_carried_out(bucket):
    objects = "".join(f"<Object><Key>{number:04}{'k' * 1020}</Key></Object>" for number in range(1000))
    body = f"<Delete>{objects}</Delete>".encode()
    body += b"<!--" + b" " * (8 * MIB - len(body) - 7) + b"-->"
    assert unsigned("POST", presigned("POST", f"{bucket}?delete"), body=body).body.count(b"<Deleted>") == 1000

    fields = S3.generate_presigned_post(bucket, "k")["fields"]
    room = (64 << 10) - len(head_of_form(fields | {"x-ignore-a": ""}))
    for more, size, code in ((0, 64 * MIB, None), (1, 0, "MalformedPOSTRequest"), (0, 64 * MIB + 1, "EntityTooLarge")):
        body = head_of_form(fields | {"x-ignore-a": "a" * (room + more)}) + bytes(size) + b"\r\n--x--\r\n"
        assert unsigned("POST", f"/{bucket}", FORM, body).code == code
    assert S3.head_object(Bucket=bucket, Key="k")["ContentLength"] == 64 * MIB


def test_an_unsigned_chunk_has_any_size(bucket):
    """Some SDKs send a whole object as one."""
    data = os.urandom(17 * MIB)
    checksum = base64.b64encode(zlib.crc32(data).to_bytes(4, "big"))
    for announced, status in ((len(data), 200), (1, 400)):
        headers = {"x-amz-decoded-content-length": str(announced), "x-amz-trailer": "x-amz-checksum-crc32"}
        request = AWSRequest("PUT", f"{ENDPOINT}/{bucket}/k", headers)
        request.context["checksum"] = {"request_algorithm": {"in": "trailer"}}
        botocore.auth.S3SigV4Auth(KEY, "s3", "us-east-1").add_auth(request)
        body = b"%x\r\n%b\r\n0\r\nx-amz-checksum-crc32:%b\r\n\r\n" % (len(data), data, checksum)
        assert unsigned("PUT", request.url, request.headers.items(), body).status == status
    assert content(bucket, "k") == data


def test_an_announced_trailer_must_come(bucket):
    put(bucket, "k", body=b"old")
    request = AWSRequest("PUT", f"{ENDPOINT}/{bucket}/k", {"x-amz-decoded-content-length": "3", "x-amz-trailer": "x-amz-checksum-crc32"})
    request.context["checksum"] = {"request_algorithm": {"in": "trailer"}}
    botocore.auth.S3SigV4Auth(KEY, "s3", "us-east-1").add_auth(request)
    assert unsigned("PUT", request.url, request.headers.items(), b"3\r\nnew\r\n0\r\n\r\n").code == "IncompleteBody"
    assert content(bucket, "k") == b"old"


def signed_chunks(url, chunks, region, trailer):
    """Returns the headers and the parts of the body."""
    headers = {"x-amz-decoded-content-length": str(sum(map(len, chunks)))} | ({"x-amz-trailer": "x-amz-checksum-sha256"} if trailer else {})
    request = AWSRequest("PUT", url, headers)
    signer = botocore.auth.S3SigV4Auth(KEY, "s3", region)
    signer.payload = lambda _: "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" + "-TRAILER" * trailer
    signer.add_auth(request)
    signatures = [request.headers["Authorization"][-64:]]

    def sign(kind, *hashed):
        lines = [f"AWS4-HMAC-SHA256-{kind}", request.context["timestamp"], signer.credential_scope(request), signatures[-1]]
        signatures.append(signer.signature("\n".join(lines + [hashlib.sha256(one).hexdigest() for one in hashed]), request))
        return signatures[-1].encode()

    parts = [b"%x;chunk-signature=%b\r\n%b\r\n" % (len(chunk), sign("PAYLOAD", b"", chunk), chunk) for chunk in [*chunks, b""]]
    if trailer:
        line = b"x-amz-checksum-sha256:" + base64.b64encode(hashlib.sha256(b"".join(chunks)).digest())
        parts[-1] = parts[-1][:-2] + b"%b\r\nx-amz-trailer-signature:%b\r\n\r\n" % (line, sign("TRAILER", line + b"\n"))
    return request.headers.items(), parts


def test_signed_chunks_are_verified(bucket):
    url, wrong = f"{ENDPOINT}/{bucket}/k", "SignatureDoesNotMatch"
    # The gateway throttles an address after ten wrong signatures, and the other tests run meanwhile.
    for size, region, trailer, source in [
        (9, "EU", False, "127.0.0.2"),
        (100_000, "us-east-1", True, "127.0.0.3"),
        (4 * MIB - 3, "us-east-1", False, "127.0.0.4"),
    ]:
        put(bucket, "k", body=b"old")
        chunks = [os.urandom(size), b"end"]
        headers, (first, second, last) = signed_chunks(url, chunks, region, trailer)
        for rest, code in [
            (second.replace(b"end", b"END") + last, wrong),
            (b"3\r\nend\r\n" + last, wrong),
            (last, wrong),
            (second + last[:-5] + b"x\r\n\r\n", wrong),
            (second + last + b"x-amz-checksum-crc32:AAAAAA==\r\n", wrong),
            (second, "IncompleteBody"),
        ]:
            answer = unsigned("PUT", url, headers, first + rest, source)
            assert answer.code == code, (rest, answer.code)
        assert content(bucket, "k") == b"old"
        assert unsigned("PUT", url, headers, first + second + last).code is None
        assert content(bucket, "k") == b"".join(chunks)


def test_content_with_another_hash_is_not_stored(bucket):
    for size in (0, 9, 100_000, 4 * MIB):
        put(bucket, "k", body=b"old")
        body = os.urandom(size)
        right, other = hashlib.sha256(body), hashlib.sha256(b"other")
        for signed_hash, checksum, code in [(other, other, "XAmzContentSHA256Mismatch"), (right, other, "BadDigest"), (right, right, None)]:
            request = AWSRequest("PUT", f"{ENDPOINT}/{bucket}/k", {"x-amz-checksum-sha256": base64.b64encode(checksum.digest()).decode()})
            signer = botocore.auth.S3SigV4Auth(KEY, "s3", "us-east-1")
            signer.payload = lambda _, signed_hash=signed_hash: signed_hash.hexdigest()
            signer.add_auth(request)
            assert unsigned("PUT", request.url, request.headers.items(), body).code == code
            assert content(bucket, "k") == (b"old" if code else body)


def test_many_large_bodies_at_once_stay_within_the_budget(bucket):
    """Without a budget they would take 560 MiB."""
    url, length = presigned("POST", f"{bucket}/k?uploadId=00"), 8 * MIB
    body = (b"<CompleteMultipartUpload>" + b"<Part/>" * (length // 7))[:length]
    waiting = [begun("POST", url, {"Content-Length": length}) for _ in range(70)]
    put(bucket, "meanwhile")

    def finish(connection):
        connection.sendall(body)
        return code_of(connection)

    with concurrent.futures.ThreadPoolExecutor(len(waiting)) as pool:
        codes = set(pool.map(finish, waiting))
    assert "MalformedXML" in codes and codes <= {"MalformedXML", "SlowDown"}, codes
    status = pathlib.Path(f"/proc/{os.environ['GATEWAY_PID']}/status").read_text()
    assert int(status.split("VmHWM:")[1].split()[0]) < 500 << 10, status


# --- What writers have stored ---


def test_stored_values_stay_text(_bucket):
    names = [f"file-{number}" for number in range(8)]
    for path in ("forged?prefix=file", "forged?list-type=2&prefix=file", "forged?versions&prefix=file"):
        assert texts(path, "Key") == names
        assert set(texts(path, "StorageClass")) == {"STANDARD"}
        assert all(len(etag) < 40 for etag in texts(path, "ETag"))
    assert all(version.isalnum() for version in texts("forged?versions&prefix=file", "VersionId"))
    for name in names:
        for query in ("", "?partNumber=1", "?tagging", "?attributes"):
            headers = {"x-amz-checksum-mode": "ENABLED"}
            if query == "?attributes":
                headers["x-amz-object-attributes"] = "ETag,Checksum,ObjectParts,StorageClass"
            answer = send("GET", f"forged/{name}{query}", headers)
            assert answer.status in (200, 206) and "injected" not in answer.headers, (name, query, answer.body)
            assert answer.body == b"x" or xml.etree.ElementTree.fromstring(answer.body).find(".//{*}injected") is None
        S3.copy_object(Bucket="forged", Key="copy", CopySource=f"forged/{name}")
    assert texts("forged?uploads", "Key") == ["k\r"]
    assert texts("forged/k%0D?uploadId=0a", "PartNumber") == ["1"]
    assert texts("forged?tagging", "Value") == ["\ufffd\r<"]
    assert texts("forged?lifecycle", "Prefix") == ["link/"]
    assert "forged" in texts("", "Name")


def test_each_key_is_listed_in_valid_xml(bucket):
    names = ["a\x01", "a\x02", "a\r", "a\r\n", "ab", "a\uffff", "\ufffd%a", "\ufffd%b"]
    shown = ["a\ufffd", "a\ufffd", "a\r", "a\r\n", "ab", "a\ufffd", "\ufffd%a", "\ufffd%b"]
    put(bucket, *names)
    for name in names:
        S3.create_multipart_upload(Bucket=bucket, Key=name)
    assert keys(bucket)[0] == names
    for query, marker, element in (("max-keys=1", "marker", "NextMarker"), ("versions&max-keys=1", "key-marker", "NextKeyMarker"),
                                   ("uploads&max-uploads=1", "key-marker", "NextKeyMarker")):
        found, behind = [], ""
        for _ in names:
            path = f"{bucket}?{query}&{marker}={urllib.parse.quote(behind, safe='')}"
            found += texts(path, "Key")
            behind = "".join(texts(path, element))
        assert found == shown, (query, found)
    assert S3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "a\r"}]})["Deleted"] == [{"Key": "a\r"}]
    assert "a\r" not in keys(bucket)[0]


def test_each_answer_can_quote_a_control_character(bucket):
    def text(method, path, element, body=b""):
        answer = send(method, f"{bucket}{path}", {"Content-MD5": base64.b64encode(hashlib.md5(body).digest()).decode()}, body)
        assert answer.status != 500, (path, answer.body)
        return xml.etree.ElementTree.fromstring(answer.body).findtext(".//{*}" + element)

    upload = S3.create_multipart_upload(Bucket=bucket, Key="\x01")["UploadId"]
    etag = S3.upload_part(Bucket=bucket, Key="\x01", UploadId=upload, PartNumber=1, Body=b"x")["ETag"]
    parts = f"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
    cors = b"<CORSRule><ID>&#1;</ID><AllowedMethod>GET</AllowedMethod><AllowedOrigin>*</AllowedOrigin></CORSRule>"
    assert send("PUT", f"{bucket}?cors", body=b"<CORSConfiguration>" + cors + b"</CORSConfiguration>").status == 200
    for request in [
        ("GET", f"/%01?uploadId={upload}", "Key"),
        ("GET", "?uploads&key-marker=a&upload-id-marker=%01", "UploadIdMarker"),
        ("POST", f"/%01?uploadId={upload}", "Key", parts.encode()),
        ("GET", "?list-type=2&start-after=%01", "StartAfter"),
        ("GET", "?cors", "ID"),
        ("POST", "?delete", "Key", b"<Delete><Object><Key>&#1;</Key></Object></Delete>"),
    ]:
        assert text(*request) == "\ufffd", request
    assert texts("?prefix=%01", "Prefix") == ["\ufffd"]
    assert text("GET", "/%01", "Code") == "NoSuchKey"
    assert text("PUT", "/k?a%01", "Code") == "NotImplemented"
    assert 400 <= post(bucket, {"key": "k"}, free={"key": "\x01"}).status < 500


# --- Quotas ---


def test_uploads_count_for_the_quota(_bucket):
    """The quota is 1 MiB."""
    target, body = {"Bucket": "small", "Key": "k"}, bytes(400 << 10)
    upload = target | {"UploadId": S3.create_multipart_upload(**target)["UploadId"]}
    etags = {n: S3.upload_part(**upload, PartNumber=n, Body=body)["ETag"] for n in (1, 2, 2)}
    refused("QuotaExceeded", 403, ONCE.upload_part, **upload, PartNumber=3, Body=body)
    refused("QuotaExceeded", 403, ONCE.put_object, **target, Body=body)
    parts = [{"PartNumber": number, "ETag": etag} for number, etag in etags.items()]
    S3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    for size in (MIB - 1, MIB):
        S3.put_object(**target, Body=bytes(size))
    refused("QuotaExceeded", 403, ONCE.put_object, **target, Body=bytes(MIB + 1))


if __name__ == "__main__":
    main(globals())
