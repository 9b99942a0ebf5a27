"""Locations of the files that ship with commitlake."""

from pathlib import Path

PACKAGE = Path(__file__).parents[3]
# The directory with jobs/, spark-conf/ and dags/: the installed package, or the checkout that src/commitlake links to.
HOME = Path(__file__).resolve().parents[3]

IS_CHECKOUT = (HOME / "pyproject.toml").is_file()

JOB_SCRIPTS = HOME / "jobs"
PROFILES = HOME / "spark-conf"
DAGS = HOME / "dags"
JAVA_SOURCES = HOME / "java"
SAMPLE = PACKAGE / "sample"
