"""Settings with which Podman and buildah keep everything in the directory of a test."""

import os

# No limits: the test's cgroup has no controllers.
PODMAN = """
[containers]
pids_limit = 0
default_ulimits = []
[network]
network_backend = "netavark"
network_config_dir = "{work}/networks"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
"""
STORAGE = '[storage]\ndriver = "overlay"\ngraphroot = "{work}/store"\nrunroot = "{work}/run"\n'


def use_own_store(work):
    for variable, text in {"CONTAINERS_CONF": PODMAN, "CONTAINERS_STORAGE_CONF": STORAGE}.items():
        (work / variable).write_text(text.format(work=work))
        os.environ[variable] = str(work / variable)
