"""Where the build is, and how these tests start programs."""

import os
import subprocess
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
BUILD = Path(os.environ.get("BUILD_UNDER_TEST", ROOT / "build/dev")).resolve()
SYNC_METHODS = {
    "bsp": "bsp|powersgd:rank=1+ef",
    "local": "local:steps=3",
    "postlocal": "postlocal:steps=2,warmup=6",
    "diloco": "diloco:steps=2|qint+ef",
    "streaming-diloco": "streaming-diloco:steps=4,fragments=2,delay=1",
    "sparseloco": "sparseloco:steps=2",
    "easgd": "easgd:steps=2",
    "dpsgd": "dpsgd",
    "sgp": "sgp:delay=1",
    "choco": "choco",
    "dcd": "dcd",
}


def run(*command, ranks=None, cwd=None, check=True, **variables):
    """The finished process, whose stdout has both streams. With `ranks` tersum-run starts it."""
    if ranks is not None:
        command = (BUILD / "src/tools/tersum-run", "-n", ranks, "--", *command)
    environment = {k: v for k, v in os.environ.items() if not k.startswith("TERSUM_")}
    done = subprocess.run(
        [str(word) for word in command],
        env={**environment, **{name: str(value) for name, value in variables.items()}},
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        timeout=600,
    )
    assert not check or done.returncode == 0, f"{command}:\n{done.stdout}"
    return done
