"""Runs the quick start as a reader types it: all commands of its `console` blocks, in one shell.

A line that begins with `$ ` is a command, and the lines below it are its output, in which `…` stands for any text. Each
command must succeed and print exactly that. After a command that ends with `&`, the reader waits for the output.
"""

import re
import select
import shutil
import subprocess
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

from .pages import ROOT, Problem, read
from .sandbox import PATIENCE, environment, wait_until

PAGE = "docs/quick-start.md"
# The only command that is not run: the given programs take the place of its result.
BUILD = "scripts/build.sh"


@dataclass
class Step:
    line: int
    command: str
    output: list[str] = field(default_factory=list)

    def mismatch(self, printed: str) -> str | None:
        shown = "\n".join(self.output).strip()
        if re.fullmatch(".*".join(map(re.escape, shown.split("…"))), printed.strip(), re.DOTALL):
            return None
        return self.failure(f"should print\n{shown or '(nothing)'}\nbut printed\n{printed}")

    def failure(self, what: str) -> str:
        return f"{PAGE}:{self.line}: `{self.command}` {what}"


def read_steps() -> list[Step]:
    """The commands of the page after the build."""
    steps: list[Step] = []
    fence = None
    for number, line in enumerate(read(PAGE).splitlines(), 1):
        if line.startswith("```"):
            fence = line if fence is None else None
            if fence not in (None, "```console"):
                raise Problem(f"{PAGE}:{number}: only blocks of the kind `console` are run")
        elif fence and line.startswith("$ "):
            steps.append(Step(number, line.removeprefix("$ ")))
        elif fence:
            steps[-1].output.append(line)
    if len(steps) < 2 or steps[0].command != BUILD:
        raise Problem(f"{PAGE} must begin with `{BUILD}`, and go on")
    return steps[1:]


def _make_clone(clone: Path, programs: Path) -> None:
    """What the commands need of a clone in which the build has run."""
    shutil.copytree(ROOT / "scripts", clone / "scripts", ignore=shutil.ignore_patterns("__pycache__", "checks"))
    shutil.copy(ROOT / "config.yaml", clone)
    (clone / "target").mkdir()
    (clone / "target/debug").symlink_to(programs)


def _run(step: Step, shell: subprocess.Popen[bytes], output: Path) -> None:
    assert shell.stdin and shell.stdout
    # The shell's own stdout has only the exit codes.
    shell.stdin.write(f"{{ {step.command}\n}} </dev/null >'{output}' 2>&1; echo $?\n".encode())
    ended, _, _ = select.select([shell.stdout], [], [], PATIENCE)
    status = shell.stdout.readline().decode().strip() if ended else None

    def printed() -> str:
        return output.read_text(encoding="utf-8", errors="replace") if output.exists() else ""

    if status != "0":
        what = f"did not end within {PATIENCE} s" if status is None else f"failed with exit code {status or 'unknown'}"
        raise Problem(step.failure(f"{what}\n{printed()}"))
    if step.command.endswith("&"):
        wait_until(lambda: step.mismatch(printed()))
    elif mismatch := step.mismatch(printed()):
        raise Problem(mismatch)


def follow(steps: list[Step], bash: list[str], cwd: Path, variables: dict[str, str], outputs: Path) -> None:
    """Types the steps into the shell that the command `bash` starts. That shell must be able to write to `outputs`."""
    # The shell's stderr has only its notes about killed jobs.
    pipe, nothing = subprocess.PIPE, subprocess.DEVNULL
    command = [*bash, "-o", "pipefail"]
    with subprocess.Popen(command, cwd=cwd, env=variables, stdin=pipe, stdout=pipe, stderr=nothing, bufsize=0) as shell:
        try:
            for step in steps:
                _run(step, shell, outputs / f"line-{step.line}")
        finally:
            shell.kill()


def check(programs: Path) -> None:
    steps = read_steps()
    # After a failure, servers still write there until the script ends them.
    with tempfile.TemporaryDirectory(prefix="minfs-quick-start-", ignore_cleanup_errors=True) as directory:
        clone = Path(directory) / "minfs"
        _make_clone(clone, programs)
        variables = environment(clone) | {"MINFS_BIN_DIR": str(programs), "MINFS_SKIP_ETCD": "1"}
        follow(steps, ["bash"], clone, variables, Path(directory))
