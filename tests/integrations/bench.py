"""What events cost: their delay, and the rate of puts. It needs wrk and nginx.

    MINFS_BIN_DIR=target/release python3 tests/integrations/bench.py [delay] [rate]
"""

import re
import statistics
import subprocess
import sys
import time
from pathlib import Path

sys.path.append(str(Path.home() / ".cache/minfs/s3"))
import sites  # noqa: E402
from receiver import Receiver  # noqa: E402
from sites import metric, saved, servers  # noqa: E402

PUTS = """
local count, body = 0, string.rep("x", %d)
request = function() count = count + 1; return wrk.format("PUT", "/b/%d/" .. count, nil, body) end
"""
NGINX = "daemon off; master_process off; pid pid; events {} http { access_log off; server { listen %s:80; return 204; } }"


def server(url):
    """Anybody may put into its bucket `b`, which sends events if there is a `url`."""
    bucket = {"policy": {"Statement": [{"Effect": "Allow", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::b/*"}]}}
    if not url:
        return sites.Server("--apply", saved({"buckets": {"b": bucket}}))
    setup = saved({"buckets": {"b": bucket | {"notifications": [{"target": "hook"}]}}})
    return sites.Server("--apply", setup, "--webhooks", saved({"targets": {"hook": {"url": url, "buckets": ["b"]}}}))


def wait_for_put(site, receiver, key):
    """The seconds from the beginning of a put to its event."""
    began = time.monotonic()
    site.s3.put_object(Bucket="b", Key=key)
    return servers.until(key, lambda: [it["at"] for it in receiver.records if it["key"] == key], 600)[0] - began


def delay():
    receiver = Receiver()
    site = server(receiver.url)
    wait_for_put(site, receiver, "warm-up")
    delays = sorted(wait_for_put(site, receiver, str(number)) for number in range(100))
    print(f"delay of 100 events: median {statistics.median(delays) * 1000:.0f} ms, most {delays[-1] * 1000:.0f} ms")
    site.kill()


def rate():
    host, config = sites.own_host(), servers.local_tree({})
    (config / "nginx.conf").write_text(NGINX % host)
    servers.processes.append(subprocess.Popen(["nginx", "-e", "stderr", "-p", config, "-c", "nginx.conf"]))
    kinds = {"no target": server(None), "a target": server(f"http://{host}"), "a dead target": server("http://127.0.0.1:1")}
    for size, clients in [(4096, 1), (4096, 16), (1 << 20, 4)]:
        rates = {kind: [] for kind in kinds}
        for _ in range(5):
            for kind, site in kinds.items():
                script, sent = saved(PUTS % (size, next(sites.NUMBERS))), metric(site.monitoring, "minfs_s3_events_sent_total")
                said = subprocess.check_output(["wrk", "-t1", f"-c{clients}", "-d2s", "-s", script, site.endpoint], text=True)
                assert "Non-2xx" not in said, said
                rates[kind].append(float(re.search(r"Requests/sec: *(\S+)", said)[1]))
                if kind == "a target":
                    due = sent + int(re.search(r"(\d+) requests in", said)[1])
                    servers.until("all events", lambda site=site, due=due: metric(site.monitoring, "minfs_s3_events_sent_total") >= due)
        ratios = {kind: statistics.median(a / b for a, b in zip(own, rates["no target"], strict=True)) for kind, own in rates.items()}
        print(f"{size} bytes, {clients} clients:", *(f"{kind} {statistics.median(rates[kind]):.0f}/s ({ratios[kind]:.2f});" for kind in kinds))
    for site in kinds.values():
        site.kill()


if subprocess.run([servers.ROOT / "scripts/checks/optimized.sh", servers.PROGRAMS], check=False).returncode != 0:
    sys.exit(1)
for part in sys.argv[1:] or ["delay", "rate"]:
    {"delay": delay, "rate": rate}[part]()
