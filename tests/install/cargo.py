"""`cargo install --git URL`, by an unprivileged account, with no package named. It installs the last commit."""

import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

from common import NOBODY, ROOT, run

HOUR = 3600


def use(programs, home, account):
    assert sorted(os.listdir(programs)) == ["dataserver", "metaserver", "minfs"]
    command = [programs / "minfs", "server", home / "data", "--s3", "0", "--bucket", "photos"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **account) as server:
        try:
            minfs = [programs / "minfs", *next(line for line in server.stdout if line.startswith("minfs")).split()[1:]]
            run(*minfs, "put", "-", "/photos/f", input="content" * 100_000, **account)
            assert run(*minfs, "cat", "/photos/f", **account) == "content" * 100_000
        finally:
            server.terminate()
    assert server.returncode == 0


def main():
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        run("git", "clone", "--bare", "--no-hardlinks", ROOT, home / "minfs.git")
        # The account may have no access to the toolchain or to the settings of cargo.
        shutil.copytree(run("rustc", "--print", "sysroot").strip(), home / "rust", ignore=shutil.ignore_patterns("share"))
        (home / ".cargo").mkdir()
        for name in ("config.toml", "config"):
            if (settings := Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo")) / name).exists():
                shutil.copy(settings, home / ".cargo")
        run("chown", "-R", "nobody:nogroup", home)
        callers = ("MINFS_", "RUSTUP_", "CARGO_BUILD_")
        environment = {name: value for name, value in os.environ.items() if not name.startswith(callers)}
        environment |= {"HOME": str(home), "CARGO_HOME": str(home / ".cargo"), "PATH": f"{home}/rust/bin:/usr/bin:/bin"}
        environment.setdefault("CARGO_TARGET_DIR", str(home / "target"))
        account = NOBODY | {"env": environment, "cwd": home}
        began = time.monotonic()
        run("cargo", "install", "--locked", "--git", f"file://{home}/minfs.git", limit=HOUR, **account)
        size = sum(program.stat().st_size for program in (home / ".cargo/bin").iterdir())
        print(f"cargo install: {time.monotonic() - began:.0f} s, {size >> 20} MiB")
        use(home / ".cargo/bin", home, account)
        run("cargo", "uninstall", "minfs", **account)


main()
