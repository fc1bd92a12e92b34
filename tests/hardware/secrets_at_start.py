"""Where `minfs server` prints its generated key and its sign-in link. hosts.py says how to run it."""

import os
import pty
import re
import shutil
import subprocess
from pathlib import Path

from hosts import KEYS, main, processes, run, start_server, tests_in

WITHOUT_KEY = "env " + " ".join(f"-u {name}" for name in KEYS)
ROOT = Path(__file__).resolve().parents[2]


def generated_secret():
    return re.search("aws_secret_access_key = (.+)", Path("data/credentials").read_text())[1]


def lists_users(sign_in):
    """Whether the console shows the administrator's page after curl has signed in with these arguments."""
    Path("jar").unlink(missing_ok=True)
    curl = "curl -sS --noproxy * -b jar -c jar -o page -w %{http_code}"
    run(f"{curl} {sign_in}")
    return run(f"{curl} http://localhost:13000/users") == "200"


def printed_to_a_terminal(command):
    reader, writer = pty.openpty()
    processes.append(subprocess.Popen(f"{WITHOUT_KEY} {command}".split(), stdout=writer))
    os.close(writer)
    printed = ""
    while "ls -l -R /" not in printed:
        printed += os.read(reader, 4096).decode()
    return printed


def test_a_log_has_no_secret_and_its_advice_works():
    start_server(f"{WITHOUT_KEY} minfs server --data ./data")
    log = Path("server.log").read_text()
    for text in (log, Path("data/minfs.log").read_text()):
        assert generated_secret() not in text and "once=" not in text, text
    assert "console  http://localhost:13000/\n" in log, log
    read, create = re.findall("`(.+?)`", re.search("^Read the secret.*", log, re.M)[0])
    assert generated_secret() in run(read)
    other_key = run(f"{create} --quiet").split()
    for key, secret in [("minfs", generated_secret()), other_key]:
        assert lists_users(f"--data-urlencode key={key} --data-urlencode secret={secret} http://localhost:13000/login")
    assert not lists_users("http://localhost:13000/login")


def test_the_script_of_the_readme_shows_both_in_a_terminal():
    # The programs under test take the place of the build.
    shutil.copy(ROOT / "scripts/start-server.sh", ".")
    Path("build.sh").write_text(f"#!/bin/sh\necho {Path(shutil.which('minfs')).parent}\n")
    Path("build.sh").chmod(0o755)
    printed = printed_to_a_terminal("./start-server.sh --data ./data")
    assert generated_secret() in printed, printed
    assert lists_users(re.search(r"^console +(\S+)", printed, re.M)[1])


def test_the_terminal_of_a_container_is_a_log():
    printed = printed_to_a_terminal("unshare --pid --kill-child --mount-proc minfs server --data ./data")
    assert generated_secret() not in printed and "once=" not in printed, printed


if __name__ == "__main__":
    main(tests_in(globals()), at_once=3)
