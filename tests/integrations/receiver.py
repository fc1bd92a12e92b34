"""A webhook that can fail, and the listing that its events give."""

import http.server
import json
import random
import threading
import time
from urllib.parse import unquote_plus


class Receiver(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, host="127.0.0.1"):
        super().__init__((host, 0), Handler)
        self.url, self.records, self.failures = f"http://{host}:{self.server_port}/hook", [], 0.0
        # The keys whose events it never takes.
        self.refused = set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, *_):
        """A gateway was killed."""

    def events(self, bucket):
        """The name, the key and the size of each."""
        records = [it for it in self.records if it["s3"]["bucket"]["name"] == bucket]
        return [(it["eventName"], it["key"], it["s3"]["object"].get("size")) for it in records]

    def listing(self, bucket):
        records = [it for it in self.records if it["s3"]["bucket"]["name"] == bucket]
        last = {it["key"]: it["s3"]["object"] for it in sorted(records, key=lambda it: it["s3"]["object"]["sequencer"])}
        return {key: (it["size"], it["eTag"]) for key, it in last.items() if "size" in it}


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def do_POST(self):
        (record,) = json.loads(self.rfile.read(int(self.headers["content-length"])))["Records"]
        is_refused = record["s3"]["object"]["key"] in self.server.refused
        fails = is_refused or random.random() < self.server.failures
        if not fails:
            more = {"key": unquote_plus(record["s3"]["object"]["key"]), "at": time.monotonic(), "token": self.headers["authorization"]}
            self.server.records.append(record | more)
        self.send_response(400 if is_refused else random.choice([307, 400, 503]) if fails else 204)
        self.send_header("Content-Length", "0")
        self.end_headers()
