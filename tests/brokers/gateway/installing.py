"""Install the working tree's wheel in an environment of its own, which borrows the dependencies of the tests."""

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import typer

from tests.install.conftest import UV, copy_source


@dataclass(frozen=True)
class InstalledWheel:
    wheel: Path
    python: Path
    command: Path


def install_wheel(root: Path) -> InstalledWheel:
    python, building = root / "venv" / "bin" / "python", ("--no-build-isolation", "--out-dir", root / "dist")
    subprocess.run(
        [UV, "build", "--quiet", "--python", sys.executable, *building], cwd=copy_source(root), check=True
    )
    (wheel,) = (root / "dist").glob("*.whl")
    subprocess.run([UV, "venv", "--quiet", "--python", sys.executable, root / "venv"], check=True)
    subprocess.run([UV, "pip", "install", "--quiet", "--python", python, "--no-deps", wheel], check=True)
    # Python does not read the `.pth` files of a borrowed directory, so the checkout stays invisible.
    (packages,) = (root / "venv" / "lib").glob("*/site-packages")
    (packages / "dependencies.pth").write_text(str(Path(typer.__file__).parents[1]))
    found = subprocess.check_output(
        [python, "-c", "import commitlake; print(commitlake.__file__)"], cwd=root, text=True
    )
    assert Path(found.strip()).resolve().is_relative_to(packages.resolve())
    return InstalledWheel(wheel, python, python.with_name("commitlake"))
