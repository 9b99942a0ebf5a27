"""Install the checkout as a wheel, so that benchmarks measure what users get.

    python benchmarks/wheel.py

`make bench` does this itself. Run it by hand to start a benchmark with other options, under
PYTHONPATH=$PWD/build/installed. The path must be absolute, because some benchmarks start commands in other directories.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
INSTALLED = PROJECT / "build" / "installed"


def use_installed_wheel() -> None:
    """Build and install the wheel, make child processes import it, and build its class archive.

    The dependencies remain those of this environment.
    """
    uv, python = Path(sys.executable).with_name("uv"), ("--quiet", "--python", sys.executable)
    shutil.rmtree(INSTALLED, ignore_errors=True)
    with tempfile.TemporaryDirectory() as dist:
        subprocess.run(
            [uv, "build", *python, "--no-build-isolation", "--out-dir", dist], cwd=PROJECT, check=True
        )
        (wheel,) = Path(dist).glob("*.whl")
        options = ("--no-deps", "--compile-bytecode", "--target", INSTALLED)
        subprocess.run([uv, "pip", "install", *python, *options, wheel], check=True)
    os.environ["PYTHONPATH"] = str(INSTALLED)
    subprocess.run([sys.executable, "-m", "commitlake", "install_jars", "--class-archive"], check=True)


def python_path() -> str:
    """Return a PYTHONPATH with this process's commitlake first, then the project for the `benchmarks` package."""
    return os.pathsep.join(
        dict.fromkeys(filter(None, (*os.environ.get("PYTHONPATH", "").split(os.pathsep), str(PROJECT))))
    )


if __name__ == "__main__":
    use_installed_wheel()
