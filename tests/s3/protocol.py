"""HTTP as the RFCs and AWS have it, and requests of which a part is not understood.

Usage: protocol.py ENDPOINT [NAME...], like behaviour.py. PARTS=10000 in the environment makes the upload with uneven parts as
large as one can be. The buckets `links`, `quota` and `stored` are prepared by `tests/cluster/s3/gateway.rs`.
"""

import base64
import concurrent.futures
import datetime
import hashlib
import http.client
import itertools
import json
import os
import urllib.parse
import xml.etree.ElementTree
import zlib

import botocore.auth
from behaviour import ENDPOINT, S3, client, content, keys, main, put, refused
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

KEY = Credentials(os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"])
ONCE = client(retries={"total_max_attempts": 1})
V4 = client(signature_version="s3v4")
PAST, FUTURE = "Sun, 06 Nov 1994 08:49:37 GMT", "Thu, 01 Jan 2060 00:00:00 GMT"


def unsigned(method, url, headers=(), body=b"", source=None):
    """The answer, with `body`, and with the `code` and the `message` of an error."""
    connection = http.client.HTTPConnection(ENDPOINT.removeprefix("http://"), timeout=60, source_address=source and (source, 0))
    headers = {name: value.encode() for name, value in dict(headers).items()}
    connection.request(method, url.removeprefix(ENDPOINT), body, headers)
    answer = connection.getresponse()
    answer.body, answer.code = answer.read(), None
    connection.close()
    if answer.status >= 400 and method != "HEAD":
        error = xml.etree.ElementTree.fromstring(answer.body)
        answer.code, answer.message = error.findtext("Code"), error.findtext("Message")
        assert answer.message, f"an error without a message: {answer.body}"
    return answer


def send(method, path, headers=(), body=b"", signed_body=None):
    request = AWSRequest(method, f"{ENDPOINT}/{path}", dict(headers), body if signed_body is None else signed_body)
    botocore.auth.S3SigV4Auth(KEY, "s3", "us-east-1").add_auth(request)
    return unsigned(method, request.url, request.headers.items(), body)


def presigned(method, path):
    """With all in its query, as the SDK for JavaScript makes it."""
    request = AWSRequest(method, f"{ENDPOINT}/{path}")
    botocore.auth.S3SigV4QueryAuth(KEY, "s3", "us-east-1").add_auth(request)
    return request.url


def post(bucket, fields, file="f.txt", age=0, minutes=60, free=None, url=None, sep="T"):
    """Sends a form that was made `age` minutes ago. Its policy has `fields`. `free` is added to them afterwards.

    A `url` has the content type in its query.
    """
    made = datetime.datetime.now(datetime.UTC) - datetime.timedelta(minutes=age)
    fields = fields | {"x-amz-algorithm": "AWS4-HMAC-SHA256", "x-amz-date": f"{made:%Y%m%dT%H%M%SZ}",
                       "x-amz-credential": f"{KEY.access_key}/{made:%Y%m%d}/us-east-1/s3/aws4_request"}
    conditions = [{name: value.replace("${filename}", file)} for name, value in fields.items()]
    policy = {"expiration": f"{made + datetime.timedelta(minutes=minutes):%Y-%m-%d{sep}%H:%M:%SZ}",
              "conditions": [{"bucket": bucket}, *conditions]}
    fields["policy"] = base64.b64encode(json.dumps(policy).encode()).decode()
    request = AWSRequest()
    request.context["timestamp"] = fields["x-amz-date"]
    fields["x-amz-signature"] = botocore.auth.SigV4Auth(KEY, "s3", "us-east-1").signature(fields["policy"], request)
    head = "--boundary\r\nContent-Disposition: form-data; name="
    body = "".join(f'{head}"{name}"\r\n\r\n{value}\r\n' for name, value in (fields | (free or {})).items())
    body += f'{head}"file"; filename="{file}"\r\n\r\nhello\r\n--boundary--\r\n'
    headers = {} if url else {"Content-Type": "multipart/form-data; boundary=boundary"}
    return unsigned("POST", url or f"/{bucket}", headers, body.encode())


def encoded(digest):
    return base64.b64encode(digest).decode()


# --- What is not understood ---


def test_what_aws_invents_next_year_is_refused(bucket):
    put(bucket, "k", body=b"precious")
    upload = S3.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]
    requests = [(method, path, {}) for method in ("PUT", "POST", "DELETE", "GET", "HEAD") for path in ("/k?new", "?new")]
    requests += [(method, "/k", {"x-amz-new": "1"}) for method in ("PUT", "DELETE", "GET", "HEAD")]
    requests += [(method, path, {}) for method in ("PUT", "DELETE") for path in ("/k?new=1", "/k?X-Amz-New=1", "/k?tagging&new")]
    requests += [("PUT", "/k", {name: PAST}) for name in ("If-Unmodified-Since", "If-Modified-Since", "If-Range", "If-New")]
    requests += [
        ("DELETE", "/k", {"If-None-Match": "*"}), ("DELETE", "/k", {"If-Unmodified-Since": PAST}),
        ("DELETE", "/k?tagging", {"If-Match": '"a"'}), ("DELETE", "/k?partNumber=1", {}), ("DELETE", "/k?acl", {}),
        ("DELETE", "?versioning", {}), ("PUT", "/k?partNumber=1", {}), ("PUT", f"/k?uploadId={upload}", {}),
        ("PUT", "/k?versionId=null", {}), ("PUT", "/k", {"x-amz-sdk-checksum-algorithm": "NEW"}),
        ("PUT", "/k", {"x-amz-checksum-new": "AA=="}), ("GET", "/k?torrent=1", {}), ("GET", "?list-type=3", {}),
        ("PUT", "/k", {"x-amz-copy-source": f"{bucket}/k", "x-amz-copy-source-range": "bytes=0-1"}),
        ("PUT", "-new", {"x-amz-bucket-namespace": "new"}),
    ]
    for method, path, headers in requests:
        assert send(method, bucket + path, headers).status == 501, (method, path, headers)
    assert send("PUT", f"{bucket}/k", {"Content-Range": "bytes 1-1/8"}, b"x").status == 400
    assert "x-amz-new" in unsigned("PUT", presigned("PUT", f"{bucket}/k?x-amz-new=8")).message
    assert post(bucket, {"key": "k", "x-amz-new": "1"}).status == 501
    assert post(bucket, {"key": "k"}, sep=" ").code == "InvalidPolicyDocument"
    assert post(bucket, {"key": "k", "acl": "new"}).code == "InvalidArgument"
    assert send("POST", f"{bucket}?delete", body=b"<Delete><Object><Key>k</Key></Object><DryRun/></Delete>").status == 501
    assert content(bucket, "k") == b"precious"


def test_harmless_extras_go_on_working(bucket):
    extras = {"x-amz-user-agent": "a", "x-amzn-trace-id": "Root=1", "amz-sdk-request": "attempt=1", "x-amz-cf-id": "a",
              "x-amz-request-payer": "requester", "X-Forwarded-For": "127.0.0.1", "x-amz-acl": "private", "x-amz-te": "a",
              "x-amz-expected-bucket-owner": "minfs", "x-amz-security-token": "", "x-amz-server-side-encryption": ""}
    assert send("PUT", f"{bucket}/k?x-id=PutObject&x-job=7", extras, b"content").status == 200
    for query in ("x-id=GetObject", "_=17", "v=2", "1700000000", "a1b2"):
        assert send("GET", f"{bucket}/k?{query}", extras).body == b"content", query
    assert send("GET", f"{bucket}?list-type=2&marker=&metadata=true", extras | {"If-Modified-Since": PAST}).status == 200
    assert send("DELETE", f"{bucket}/k?x-id=DeleteObject", extras).status == 204


def test_a_lasting_key_takes_no_session_token(bucket):
    for token in ("narrowed", "minfs"):
        for answer in (
            send("PUT", f"{bucket}/k", {"x-amz-security-token": token}),
            unsigned("PUT", presigned("PUT", f"{bucket}/k?X-Amz-Security-Token={token}")),
            post(bucket, {"key": "k", "x-amz-security-token": token}),
        ):
            assert (answer.status, answer.code) == (403, "InvalidTokenId")
    assert send("HEAD", f"{bucket}/k").status == 404


def test_headers_in_the_query_of_a_presigned_url_are_carried_out(bucket):
    query = "x-amz-meta-a=b&x-amz-tagging=c%3Dd&x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32"
    assert unsigned("PUT", presigned("PUT", f"{bucket}/k?{query}"), body=b"content").status == 200
    found = S3.get_object(Bucket=bucket, Key="k")
    assert (found["Metadata"], found["TagCount"]) == ({"a": "b"}, 1)
    assert unsigned("PUT", presigned("PUT", f"{bucket}/copy?x-amz-copy-source={bucket}%2Fk")).status == 200
    assert content(bucket, "copy") == b"content"
    assert unsigned("PUT", presigned("PUT", f"{bucket}/k?x-amz-checksum-crc32=AAAAAQ%3D%3D"), body=b"x").code == "BadDigest"
    version_2 = S3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "v2", "Metadata": {"a": "b"}})
    assert unsigned("PUT", version_2).status == 200
    assert S3.head_object(Bucket=bucket, Key="v2")["Metadata"] == {"a": "b"}
    assert unsigned("PUT", f"{version_2}&x-amz-copy-source={bucket}%2Fk").status == 403, "it is not signed"


def test_the_checksums_of_xml_and_of_a_whole_upload_are_verified(bucket):
    put(bucket, "k")
    body = b"<Delete><Object><Key><![CDATA[k]]></Key></Object></Delete>"
    for wrong in ({"Content-MD5": encoded(bytes(16))}, {"x-amz-checksum-crc32": encoded(bytes(4))}):
        assert send("POST", f"{bucket}?delete", wrong, body).code == "BadDigest"
    assert send("POST", f"{bucket}?delete", {}, body, signed_body=b"other").code == "XAmzContentSHA256Mismatch"
    assert keys(bucket)[0] == ["k"]
    assert send("POST", f"{bucket}?delete", {"Content-MD5": encoded(hashlib.md5(body).digest())}, body).status == 200
    assert keys(bucket)[0] == []
    upload = {"Bucket": bucket, "Key": "k"}
    upload["UploadId"] = S3.create_multipart_upload(**upload)["UploadId"]
    parts = [{"PartNumber": n, "ETag": S3.upload_part(**upload, PartNumber=n, Body=b"x")["ETag"]} for n in (1, 2)]
    upload["MultipartUpload"] = {"Parts": parts}
    refused("InvalidRequest", 400, ONCE.complete_multipart_upload, **upload, ChecksumSHA256=encoded(bytes(32)))
    refused("BadDigest", 400, ONCE.complete_multipart_upload, **upload, ChecksumCRC32C=encoded(bytes(4)))
    S3.complete_multipart_upload(**upload, ChecksumType="FULL_OBJECT", ChecksumCRC32=encoded(zlib.crc32(b"xx").to_bytes(4)))


def test_a_lifecycle_rule_that_is_not_fully_understood_is_refused(bucket):
    def sent(rule):
        body = f"<LifecycleConfiguration><Rule><Status>Enabled</Status>{rule}</Rule></LifecycleConfiguration>"
        return send("PUT", f"{bucket}?lifecycle", body=body.encode())

    def element(name, *inner):
        return f"<{name}>{''.join(inner)}</{name}>"

    prefix, tag = element("Prefix", "a"), element("Tag", element("Key", "a"), element("Value", "b"))
    day, marker = element("Days", "1"), element("ExpiredObjectDeleteMarker", "true")
    large, small = element("ObjectSizeGreaterThan", "9"), element("ObjectSizeLessThan", "5")
    filters = ["logs/", prefix + prefix, prefix + tag, large + prefix, "<And/>", element("And", tag, tag), "<Tag/>",
               element("And", large, small), element("And", tag) + prefix, element("Tag", element("Key", "a")),
               element("Tag", element("Value", "a")), element("ObjectSizeGreaterThan", "-1"),
               element("ObjectSizeGreaterThan", "1e9")]
    expirations = ["", element("Days", "0"), element("Days", "1.5"), day + marker, day + element("Date", "2040-01-01T00:00:00Z"),
                   element("Date", "2040-01-01T00:00:01Z"), element("Date", "2040-01-01T00:00:00+02:00")]
    spared, week = element("NewerNoncurrentVersions", "3"), element("NoncurrentDays", "7")
    noncurrent = ["", element("NewerNoncurrentVersions", "0"), element("NoncurrentDays", "0"), week + element("NewerNoncurrentVersions", "101")]
    abort = element("AbortIncompleteMultipartUpload", element("DaysAfterInitiation", "1"))
    for rule in [
        *(element("Filter", inner) + element("Expiration", day) for inner in filters),
        *("<Filter/>" + element("Expiration", inner) for inner in expirations),
        *("<Filter/>" + element("NoncurrentVersionExpiration", inner) for inner in noncurrent),
        prefix + "<Filter/>" + element("Expiration", day), prefix, prefix + "<AbortIncompleteMultipartUpload/>",
        element("Filter", tag) + element("Expiration", marker), element("Filter", tag) + abort,
        prefix + element("NoncurrentVersionExpiration", week, spared),
    ]:
        assert sent(rule).status == 400, rule
    assert sent(element("Filter", "<Suffix/>") + element("Expiration", day)).status == 501
    refused("NoSuchLifecycleConfiguration", 404, S3.get_bucket_lifecycle_configuration, Bucket=bucket)
    assert sent(element("ID", "i") + element("Filter", element("Prefix", "<![CDATA[logs/]]>")) + element("Expiration", marker)
                + element("NoncurrentVersionExpiration", week, spared)).status == 200
    assert S3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == [{
        "ID": "i", "Status": "Enabled", "Filter": {"Prefix": "logs/"}, "Expiration": {"ExpiredObjectDeleteMarker": True},
        "NoncurrentVersionExpiration": {"NoncurrentDays": 7, "NewerNoncurrentVersions": 3}}]


def test_what_an_earlier_release_stored_is_returned(_):
    assert S3.get_bucket_cors(Bucket="stored")["CORSRules"] == [
        {"AllowedMethods": ["GET"], "AllowedOrigins": ["*"], "MaxAgeSeconds": 5}]
    lifecycle = S3.get_bucket_lifecycle_configuration(Bucket="stored")
    assert lifecycle["TransitionDefaultMinimumObjectSize"] == "all_storage_classes_128K"
    rules = lifecycle["Rules"]
    assert [rule["Filter"] for rule in rules] == [{"Tag": {"Key": "tmp"}}, {"Prefix": ""}, {"Prefix": "old"}]
    assert rules[2]["Expiration"] == {"Date": datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)}


def test_a_lifecycle_date_may_have_any_usual_form(bucket):
    for date in ("2040-03-04", "2040-03-04 00:00:00Z", "2040-03-04T00:00:00+0000", "2040-03-03T19:00:00-0500"):
        rule = f"<Rule><Status>Enabled</Status><Prefix>a</Prefix><Expiration><Date>{date}</Date></Expiration></Rule>"
        answer = send("PUT", f"{bucket}?lifecycle", body=f"<LifecycleConfiguration>{rule}</LifecycleConfiguration>".encode())
        assert answer.status == 200, (date, answer.body)
        (shown,) = S3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"]
        assert shown["Expiration"] == {"Date": datetime.datetime(2040, 3, 4, tzinfo=datetime.UTC)}


# --- HTTP ---


def test_a_download_is_resumed_only_with_the_same_version(bucket):
    old = S3.put_object(Bucket=bucket, Key="k", Body=b"aaaaaa")["ETag"]
    new = S3.put_object(Bucket=bucket, Key="k", Body=b"BBBbbb")["ETag"]
    date = send("HEAD", f"{bucket}/k").headers["Last-Modified"]
    for validator, expected in [(new, (206, b"bbb")), (date, (206, b"bbb")),
                                *((stale, (200, b"BBBbbb")) for stale in (old, "W/" + new, PAST, FUTURE, "*", "nonsense"))]:
        answer = send("GET", f"{bucket}/k", {"Range": "bytes=3-", "If-Range": validator})
        assert (answer.status, answer.body) == expected, validator
    assert send("GET", f"{bucket}/k", {"Range": "bytes=9-", "If-Range": old}).status == 200


def test_ranges_and_dates_that_cannot_be_used_are_ignored(bucket):
    put(bucket, "k", body=b"0123456789")
    ranges = ["bytes=0-1,4-5", "bytes=7-3", "bytes=", "bytes=-", "bytes=a-b", "bytes=+1-2", "lines=0-1", "0-1", "bytes=ü"]
    ignored = [{"Range": value} for value in ranges]
    ignored += [{name: value} for name in ("If-Modified-Since", "If-Unmodified-Since") for value in ("0", f"{PAST}, {PAST}")]
    for headers in ignored:
        for method in ("GET", "HEAD"):
            answer = send(method, f"{bucket}/k", headers)
            assert (answer.status, answer.headers["Content-Length"]) == (200, "10"), headers
    for value in ("Bytes=8-9", "bytes=8-" + "9" * 30, "bytes=-2"):
        for method in ("GET", "HEAD"):
            answer = send(method, f"{bucket}/k", {"Range": value})
            assert (answer.status, answer.headers["Content-Range"]) == (206, "bytes 8-9/10"), (method, value)
    for date in (PAST, "Sunday, 06-Nov-94 08:49:37 GMT", "Sun Nov  6 08:49:37 1994"):
        assert send("GET", f"{bucket}/k", {"If-Unmodified-Since": date}).status == 412, date


def test_lists_of_etags_match(bucket):
    etag = S3.put_object(Bucket=bucket, Key="k", Body=b"content", CacheControl="max-age=5")["ETag"]
    with_it, without = f'"a", {etag} ,"b"', f'"a", "b,{etag[1:-1]},c"'
    for name, value, status in [("If-Match", with_it, 200), ("If-Match", without, 412), ("If-Match", "W/" + etag, 412),
                                ("If-None-Match", with_it, 304), ("If-None-Match", without, 200),
                                ("If-None-Match", f'W/"a", W/{etag}', 304)]:
        assert send("GET", f"{bucket}/k", {name: value}).status == status, (name, value)
        assert send("GET", f"{bucket}/k?attributes", {name: value, "x-amz-object-attributes": "ETag"}).status == status
        copy = {"x-amz-copy-source": f"{bucket}/k", f"x-amz-copy-source-{name}": value}
        assert send("PUT", f"{bucket}/copy", copy).status == (200 if status == 200 else 412), (name, value)
    cached = send("GET", f"{bucket}/k", {"If-None-Match": etag}).headers
    assert (cached["ETag"], cached["Cache-Control"]) == (etag, "max-age=5")
    for method, status in (("PUT", 200), ("DELETE", 204)):
        body = b"content" if method == "PUT" else b""
        assert send(method, f"{bucket}/k", {"If-Match": without}, body).status == 412
        assert send(method, f"{bucket}/k", {"If-Match": with_it}, body).status == status


def writes_of(bucket):
    """Each request that replaces the object `k`. It stores that object first."""
    put(bucket, "k", "source", body=b"first")
    upload = S3.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]
    etag = S3.upload_part(Bucket=bucket, Key="k", UploadId=upload, PartNumber=1, Body=b"x")["ETag"]
    parts = f"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
    return [("PUT", "k", {}, b"x"), ("PUT", "k", {"x-amz-write-offset-bytes": "5"}, b"x"),
            ("PUT", "k", {"x-amz-copy-source": f"{bucket}/source"}, b""),
            ("PUT", "k", {"x-amz-copy-source": f"{bucket}/k", "x-amz-metadata-directive": "REPLACE"}, b""),
            ("PUT", "k?renameObject", {"x-amz-rename-source": "source"}, b""), ("POST", f"k?uploadId={upload}", {}, parts.encode())]


def test_a_write_takes_etags_in_if_none_match(bucket):
    for index in range(len(writes_of(bucket))):
        method, path, headers, body = writes_of(bucket)[index]
        etag = S3.head_object(Bucket=bucket, Key="k")["ETag"]
        for value in (etag, etag.strip('"'), f"W/{etag}", f'"other", {etag}'):
            assert send(method, f"{bucket}/{path}", headers | {"If-None-Match": value}, body).status == 412, (value, path, headers)
            assert post(bucket, {"key": "k", "If-None-Match": value}).status == 412, value
        assert content(bucket, "k") == b"first"
        assert send(method, f"{bucket}/{path}", headers | {"If-None-Match": '"other"'}, body).status == 200, (path, headers)
    assert content(bucket, "k") == b"x"
    assert send("PUT", f"{bucket}/new", {"If-None-Match": '"other"'}).status == 200


def test_an_etag_in_if_none_match_is_compared_with_the_object_at_the_commit(bucket):
    put(bucket, "source", body=b"copied")
    never = {"Bucket": bucket, "Key": "k", "IfNoneMatch": '"' + "0" * 32 + '"'}

    def write(number):
        if number % 4 == 0:
            upload = S3.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]
            etag = S3.upload_part(Bucket=bucket, Key="k", UploadId=upload, PartNumber=1, Body=b"part")["ETag"]
            S3.complete_multipart_upload(**never, UploadId=upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
        elif number % 4 == 1:
            S3.copy_object(**never, CopySource=f"{bucket}/source")
        else:
            S3.put_object(**never, Body=b"x" * (10 if number % 4 == 2 else 400_000))

    def write_unless_it_is_there(body):
        return send("PUT", f"{bucket}/k", {"If-None-Match": hashlib.md5(body).hexdigest()}, body).status

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range(24)))
        assert content(bucket, "k") in (b"part", b"copied", b"x" * 10, b"x" * 400_000)
        for body in (b"once", b"y" * 400_000):
            assert sorted(pool.map(write_unless_it_is_there, [body] * 4)) == [200, 412, 412, 412]
            assert content(bucket, "k") == body


def test_no_etag_passes_a_write_once_policy(bucket):
    writes = writes_of(bucket)
    for condition in ({"StringNotEquals": {"s3:if-none-match": "*"}}, {"StringNotLike": {"s3:if-none-match": "*"}},
                      {"Null": {"s3:if-none-match": "true"}}):
        once = {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": f"arn:aws:s3:::{bucket}/*", "Condition": condition}
        S3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": once}))
        for value, status in [("*", 412), ("*, *", 412), ("", 403), ('"other"', 403), ('"*"', 403), ("W/*", 403), ('*, "other"', 403), (",", 403)]:
            for method, path, headers, body in writes:
                assert send(method, f"{bucket}/{path}", headers | {"If-None-Match": value}, body).status == status, (value, path, headers)
            assert post(bucket, {"key": "k", "If-None-Match": value}).status == status, value
    for method, path, headers, body in writes:
        assert send(method, f"{bucket}/{path}", headers | {"If-None-Match": "*", "If-Match": "*"}, body).status == 412, (path, headers)
        twice = AWSRequest(method, f"{ENDPOINT}/{bucket}/{path}", headers | {"If-None-Match": "*,*"}, body)
        botocore.auth.S3SigV4Auth(KEY, "s3", "us-east-1").add_auth(twice)
        lines = dict(twice.headers.items()) | {"If-None-Match": "*", "if-none-match": "*"}
        assert unsigned(method, twice.url, lines, body).status == 412, (path, headers)
    assert content(bucket, "k") == b"first"
    assert send("PUT", f"{bucket}/new", {"If-None-Match": "*"}).status == 200


def test_headers_are_stored_as_they_come(bucket):
    def check(path):
        for method in ("GET", "HEAD"):
            found = send(method, f"{bucket}/{path}").headers
            assert {name: found.get(name, "").encode("latin-1").decode() for name in headers} == headers, (method, path)

    headers = {"Expires": "0", "Content-Disposition": 'attachment; filename="Grüße 日本.pdf"', "Content-Type": "text/x; a=ü"}
    assert send("PUT", f"{bucket}/put", headers).status == 200
    put(bucket, "plain")
    replace = {"x-amz-copy-source": f"{bucket}/plain", "x-amz-metadata-directive": "REPLACE"}
    assert send("PUT", f"{bucket}/copy", headers | replace).status == 200
    answer = post(bucket, headers | {"key": "form"})
    assert answer.status == 204, answer.body
    begun = xml.etree.ElementTree.fromstring(send("POST", f"{bucket}/parts?uploads", headers).body)
    upload = {"Bucket": bucket, "Key": "parts", "UploadId": begun.findtext("{*}UploadId")}
    etag = S3.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]
    S3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    query = "&".join(f"response-{name.lower()}={urllib.parse.quote(value, safe='')}" for name, value in headers.items())
    for path in ("put", "copy", "form", "parts", f"plain?{query}"):
        check(path)
    assert send("GET", f"{bucket}/plain?response-expires=a%0D%0Ab").status == 400


def test_an_object_that_is_written_without_a_type_gets_none_from_its_name(bucket):
    assert send("PUT", f"{bucket}/put.html").status == 200
    assert post(bucket, {"key": "form.html"}).status == 204
    assert send("PUT", f"{bucket}/copy.html", {"x-amz-copy-source": f"{bucket}/put.html"}).status == 200
    upload = {"Bucket": bucket, "Key": "parts.html"}
    upload["UploadId"] = S3.create_multipart_upload(**upload)["UploadId"]
    etag = S3.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]
    S3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    for name in ("put", "form", "copy", "parts"):
        assert send("GET", f"{bucket}/{name}.html").headers["Content-Type"] == "binary/octet-stream", name


def test_a_form_is_valid_as_long_as_its_policy_says(bucket):
    assert post(bucket, {"key": "k"}, age=3 * 24 * 60, minutes=4 * 24 * 60).status == 204
    assert post(bucket, {"key": "late"}, age=5, minutes=4).status == 403
    assert keys(bucket)[0] == ["k"]
    request = AWSRequest("GET", f"{ENDPOINT}/{bucket}/k")
    botocore.auth.S3SigV4Auth(KEY, "s3", "us-east-1").add_auth(request)
    old = {name: value.replace(request.context["timestamp"][:8], "20200101") for name, value in request.headers.items()}
    assert unsigned("GET", request.url, old).code == "RequestTimeTooSkewed", "other signatures still grow old"


def test_the_fields_of_a_form_are_carried_out(bucket):
    tags = "<Tagging><TagSet><Tag><Key>a b</Key><Value>c&amp;d</Value></Tag></TagSet></Tagging>"
    fields = {"key": "a/${filename}", "tagging": tags, "acl": "private", "x-amz-meta-a": "b", "success_action_status": "201"}
    assert post(bucket, fields, file="${filename}").status == 201
    where = {"Bucket": bucket, "Key": "a/${filename}"}
    assert S3.get_object_tagging(**where)["TagSet"] == [{"Key": "a b", "Value": "c&d"}]
    found = S3.get_object(**where)
    assert (found["Metadata"], found["ContentType"], found["Body"].read()) == ({"a": "b"}, "binary/octet-stream", b"hello")
    assert post(bucket, {"key": where["Key"], "If-None-Match": "*"}, file="${filename}").status == 412
    for wrong in ({"key": ""}, {"key": "k" * 1025}, {"Content-Type": "a\nb"}, {"x-amz-meta-a b": "c"},
                  {"x-amz-checksum-sha512": encoded(bytes(64))}):
        assert post(bucket, {"key": "k"} | wrong).status == 400, wrong
    inner = '--boundary\r\nContent-Disposition: form-data; name="key"\r\n\r\nk'
    assert post(bucket, {"key": "k"}, free={"key": "other", "x-ignore-a": inner}).status == 400
    other = f"/{bucket}/other?uploads&content-type=multipart%2Fform-data%3Bboundary%3Dboundary"
    assert post(bucket, {"key": "k"}, url=other).status == 405, "the signature of a form allows nothing else"
    assert keys(bucket)[0] == [where["Key"]]


def test_a_stored_form_is_answered_as_stored(bucket):
    S3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    etag = f'"{hashlib.md5(b"hello").hexdigest()}"'
    for key, shown in [("a <&> b", "a <&> b"), ("\x01", "\ufffd")]:
        answer = post(bucket, {"key": key, "success_action_status": "201"})
        assert answer.status == 201, answer.body
        url = f"{ENDPOINT}/{bucket}/{urllib.parse.quote(key)}"
        document = {element.tag: element.text for element in xml.etree.ElementTree.fromstring(answer.body)}
        assert document == {"Location": url, "Bucket": bucket, "Key": shown, "ETag": etag}
        version = S3.head_object(Bucket=bucket, Key=key)["VersionId"]
        assert [answer.headers[name] for name in ("Location", "ETag", "x-amz-version-id")] == [url, etag, version]
    for fields, status in [
        ({"success_action_redirect": ""}, 204),
        ({"success_action_redirect": " ", "success_action_status": "200"}, 200),
        ({"success_action_redirect": "/dö\nne"}, 303),
        ({"success_action_status": "none"}, 204),
        ({"redirect": "http://localhost/done", "success_action_status": "201"}, 303),
    ]:
        assert post(bucket, {"key": "k"} | fields).status == status, fields
    answer = post(bucket, {"key": "\x01", "success_action_redirect": "http://localhost/done?a=b#top"})
    assert answer.headers["Location"] == f"http://localhost/done?a=b&bucket={bucket}&key=%01&etag={urllib.parse.quote(etag)}#top"


def test_an_object_without_parts_is_its_own_first_part(bucket):
    stored = S3.put_object(Bucket=bucket, Key="k", Body=b"x", ChecksumAlgorithm="SHA256")
    found = S3.get_object(Bucket=bucket, Key="k", PartNumber=1, ChecksumMode="ENABLED")
    assert found["ChecksumSHA256"] == stored["ChecksumSHA256"]


def test_many_parts_of_different_sizes(bucket):
    count, upload = int(os.environ.get("PARTS", "510")), {"Bucket": bucket, "Key": "k"}
    upload["UploadId"] = S3.create_multipart_upload(**upload)["UploadId"]

    def body(number):
        return bytes([number % 251]) * (127 + number % 2)

    def part(number):
        answer = send("PUT", f"{bucket}/k?partNumber={number}&uploadId={upload['UploadId']}", body=body(number))
        return {"PartNumber": number, "ETag": answer.headers["ETag"]}

    with concurrent.futures.ThreadPoolExecutor(16) as pool:
        parts = list(pool.map(part, range(1, count + 1)))
    S3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    S3.put_object_tagging(Bucket=bucket, Key="k", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    for number in (1, 2, count):
        found = S3.get_object(Bucket=bucket, Key="k", PartNumber=number)
        assert (found["PartsCount"], found["Body"].read()) == (count, body(number))


def test_each_error_has_a_message(bucket):
    """`unsigned` checks that, and that the error is valid XML."""
    for method, path, body in [
        ("GET", "%ff/k", b""), ("GET", "-/k", b""), ("GET", f"{bucket}/{'k' * 1025}", b""), ("GET", f"{bucket}/%01", b""),
        ("PUT", f"{bucket}?tagging", b""), ("PUT", f"{bucket}?tagging", b"<Tagging/>"), ("PUT", f"{bucket}?cors", b"\xff"),
        ("PATCH", f"{bucket}/k", b""), ("DELETE", "", b""), ("GET", f"{bucket}?max-keys=x", b""), ("GET", "?max-buckets=-1", b""),
        ("DELETE", f"{bucket}/k?versionId=%00", b""),
    ]:
        assert 400 <= send(method, path, body=body).status < 500, (method, path)
    assert unsigned("POST", f"/{bucket}", {"Content-Type": "multipart/form-data; boundary=a"}, b"b").status == 400
    answer = unsigned("GET", V4.generate_presigned_url("list_objects_v2", {"Bucket": bucket}), {"Host": "proxy<&>:81"})
    assert answer.code == "SignatureDoesNotMatch" and answer.message.endswith("proxy<&>:81"), answer.body
    for refusal, cause in [
        (answer, "the signature does not match: check"), (send("GET", "-/k"), "the name of a bucket"),
        (send("GET", f"{bucket}/{'k' * 1025}"), "1024 bytes"), (send("PUT", f"{bucket}?tagging"), "has no body"),
        (send("PUT", f"{bucket}?tagging", body=b"<Tagging/>"), "an XML element is missing"), (send("GET", "%ff/k"), "not UTF-8"),
        (unsigned("GET", V4.generate_presigned_url("list_objects_v2", {"Bucket": bucket}, ExpiresIn=10**6)), "7 days"),
    ]:
        assert cause in refusal.message, refusal.message


def test_a_mistake_of_the_caller_is_no_error_of_the_server(_):
    for size in (1, 100_000):
        body = bytes(size)
        refused("QuotaExceeded", 403, ONCE.put_object, Bucket="quota", Key="k", Body=body)
        for key in ("to-file/k", "to-nothing/k", "loop/k", "loop"):
            refused("InvalidRequest", 400, ONCE.put_object, Bucket="links", Key=key, Body=body)
    refused("QuotaExceeded", 403, ONCE.copy_object, Bucket="quota", Key="k", CopySource="links/file")
    for key in ("to-file/k", "to-nothing/k", "loop/k"):
        refused("NoSuchKey", 404, ONCE.get_object, Bucket="links", Key=key)
        refused("InvalidRequest", 400, ONCE.copy_object, Bucket="links", Key=key, CopySource="links/file")
        refused("InvalidRequest", 400, ONCE.put_object, Bucket="links", Key=key + "/")
        assert send("DELETE", f"links/{key}").status < 500
        assert send("GET", f"links?prefix={urllib.parse.quote(key, safe='')}").status == 200
    for key in ("to-nothing", "to-nowhere"):
        assert send("PUT", f"links/{key}", body=b"x").status < 500, key
    rules = [{"AllowedMethods": ["GET"], "AllowedOrigins": ["o" * 1000]}] * 100
    refused("MetadataTooLarge", 400, ONCE.put_bucket_cors, Bucket="links", CORSConfiguration={"CORSRules": rules})


def test_an_append_needs_the_size_and_keeps_the_rest(bucket):
    at, whole = {"Bucket": bucket, "Key": "log"}, b"first"
    refused("NoSuchKey", 404, ONCE.put_object, **at, Body=b"x", WriteOffsetBytes=5)
    etags = {ONCE.put_object(**at, Body=whole, WriteOffsetBytes=0, Metadata={"a": "b"})["ETag"]}
    for more in (b"second", os.urandom(300_000), b"last"):
        answer = ONCE.put_object(**at, Body=more, WriteOffsetBytes=len(whole))
        whole += more
        etags.add(answer["ETag"])
        assert (answer["Size"], answer["ETag"]) == (len(whole), S3.head_object(**at)["ETag"])
    for offset in (0, len(whole) - 1, len(whole) + 1):
        refused("InvalidWriteOffset", 400, ONCE.put_object, **at, Body=b"x", WriteOffsetBytes=offset)
    refused("BadDigest", 400, ONCE.put_object, **at, Body=b"x", WriteOffsetBytes=len(whole), ContentMD5=encoded(bytes(16)))
    assert (content(bucket, "log"), S3.head_object(**at)["Metadata"], len(etags)) == (whole, {"a": "b"}, 4)
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        sent = pool.map(lambda _: send("PUT", f"{bucket}/log", {"x-amz-write-offset-bytes": str(len(whole))}, b"once"), range(4))
        assert sorted(answer.status for answer in sent) == [200, 400, 400, 400]
    assert content(bucket, "log") == whole + b"once"


def test_a_rename_moves_one_object_in_one_step(bucket):
    etag = S3.put_object(Bucket=bucket, Key="a", Body=b"moved", Metadata={"a": "b"})["ETag"]
    put(bucket, "taken", "dir/x", body=b"other")
    for condition in ({"DestinationIfNoneMatch": "*"}, {"DestinationIfMatch": etag}, {"SourceIfMatch": '"other"'}):
        refused("PreconditionFailed", 412, S3.rename_object, Bucket=bucket, Key="taken", RenameSource="a", **condition)
    way = ["a", "a/b c+", "dir", "taken"]
    for source, key in itertools.pairwise(way):
        for _ in range(2):
            S3.rename_object(Bucket=bucket, Key=key, RenameSource=urllib.parse.quote(f"/{bucket}/{source}"), ClientToken=key[0])
    refused("NoSuchKey", 404, S3.rename_object, Bucket=bucket, Key="taken", RenameSource="dir")
    answer = S3.get_object(Bucket=bucket, Key="taken")
    assert (answer["Body"].read(), answer["ETag"], answer["Metadata"]) == (b"moved", etag, {"a": "b"})
    assert keys(bucket)[0] == ["dir/x", "taken"]


def test_content_of_unknown_length_is_stored_and_verified(bucket):
    for size in (0, 5, 700_000):
        body = os.urandom(size)
        for signed, status in ((body, 200), (b"other", 400)):
            request = AWSRequest("PUT", f"{ENDPOINT}/{bucket}/{size}/{status}", {}, signed)
            botocore.auth.S3SigV4Auth(KEY, "s3", "us-east-1").add_auth(request)
            assert unsigned("PUT", request.url, request.headers.items(), iter([body[:3], body[3:]])).status == status
        assert content(bucket, f"{size}/200") == body
    assert keys(bucket)[0] == ["0/200", "5/200", "700000/200"]


def test_details_of_the_api_reference(bucket):
    at = {"Bucket": bucket, "Key": "a"}
    etag = S3.put_object(**at, Body=b"content", Tagging="a=b&c=d")["ETag"]
    S3.create_bucket(Bucket=bucket)
    refused("BucketAlreadyOwnedByYou", 409, S3.create_bucket, Bucket=bucket, ACL="public-read")
    assert S3.get_object_attributes(**at, ObjectAttributes=["ETag"])["ETag"] == etag.strip('"')
    refused("InvalidPart", 400, S3.get_object, **at, PartNumber=2)
    head = send("HEAD", f"{bucket}/a?response-content-type=text%2Fx").headers
    assert (head["x-amz-tagging-count"], head["Content-Type"]) == ("2", "text/x")
    same = send("GET", f"{bucket}/a", {"If-None-Match": etag})
    assert (same.status, same.headers["ETag"], same.headers["Last-Modified"]) == (304, etag, head["Last-Modified"])
    listed = S3.list_objects_v2(Bucket=bucket, ContinuationToken="")
    assert (listed["ContinuationToken"], listed["KeyCount"]) == ("", 1)
    assert send("PUT", f"{bucket}/a", {"Content-MD5": ""}, b"x").code == "InvalidDigest"
    upload = S3.create_multipart_upload(**at)["UploadId"]
    S3.upload_part(**at, UploadId=upload, PartNumber=1, Body=b"content")
    parts = b"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber></Part></CompleteMultipartUpload>"
    assert b"<Location>https://" in send("POST", f"{bucket}/a?uploadId={upload}", {"X-Forwarded-Proto": "https"}, parts).body

    old = client(signature_version="s3")
    assert [one["Key"] for one in old.list_objects(Bucket=bucket)["Contents"]] == ["a"]
    refused("AccessDenied", 403, old.delete_public_access_block, Bucket=bucket)
    for headers, code in [({"Authorization": "AWS nonsense"}, "InvalidArgument"), ({"Authorization": ""}, "AccessDenied"),
                          ({"Authorization": "AWS a:b"}, "AccessDenied"),
                          ({"Authorization": "AWS a:b", "Date": PAST}, "RequestTimeTooSkewed")]:
        assert unsigned("GET", f"/{bucket}/a", headers).code == code, headers

    for condition in ({"IfMatchSize": 1}, {"IfMatchLastModifiedTime": PAST}):
        refused("PreconditionFailed", 412, S3.delete_object, **at, **condition)
    for _ in range(2):
        S3.delete_object(**at, IfMatchSize=7)
    assert keys(bucket)[0] == []


if __name__ == "__main__":
    main(globals())
