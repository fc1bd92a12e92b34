"""Clients stop in the middle of downloads and uploads. Their blocks would fill the gateway's memory. Another client is served.

Usage: slow.py ENDPOINT
"""

import os
import socket
import urllib.parse

from behaviour import MIB, client
from protocol import presigned

# The gateway waits 30 s for a silent client.
S3 = client(read_timeout=25, retries={"max_attempts": 0})


def begin(method, key, headers=""):
    """Sends the head of a request, and reads the first line of the answer."""
    url = urllib.parse.urlsplit(presigned(method, f"slow/{key}"))
    connection = socket.create_connection((url.hostname, url.port), timeout=25)
    connection.sendall(f"{method} {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\n{headers}\r\n".encode())
    line = connection.makefile("rb").readline()
    assert line.split()[1] in (b"100", b"200"), line
    return connection


body = os.urandom(20 * MIB)
S3.create_bucket(Bucket="slow")
S3.put_object(Bucket="slow", Key="big", Body=body)
stopped = [begin("GET", "big") for _ in range(24)]
stopped += [begin("PUT", "never", f"Content-Length: {8 * MIB}\r\nExpect: 100-continue\r\n") for _ in range(100)]
for upload in stopped[24:]:
    upload.sendall(body[:100_000])
stopped += [begin("PUT", "big?tagging", f"Content-Length: {8 * MIB}\r\nExpect: 100-continue\r\n") for _ in range(20)]
S3.put_object_tagging(Bucket="slow", Key="big", Tagging={"TagSet": []})
assert S3.get_object(Bucket="slow", Key="big")["Body"].read() == body
S3.put_object(Bucket="slow", Key="other", Body=body)
assert [one["Key"] for one in S3.list_objects_v2(Bucket="slow")["Contents"]] == ["big", "other"]
