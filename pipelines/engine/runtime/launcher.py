"""The environment variables and Spark settings with which Spark's scripts launch the driver's JVM."""

import os
from pathlib import Path

from commitlake.pipelines.engine.runtime.class_archive import CLASS_PATH, SPARK_HOME, ClassArchive

_WRAPPER_HOME = Path(__file__).with_name("java_home")


def quiet_java_variables() -> dict[str, str]:
    """Return the variables with which the installed PySpark starts a driver that prints no incubator warning.

    Spark always adds the module jdk.incubator.vector, for MLlib's linear algebra, and no Java option removes a module or
    its warning. Spark does run the `java` in JAVA_HOME, so that names a wrapper, which omits the option, restores
    JAVA_HOME and replaces itself with the user's Java.

    The result is empty if the wrapper is not executable, or if there is a spark-env.sh, which may depend on JAVA_HOME.
    """
    configuration = Path(os.environ.get("SPARK_CONF_DIR") or SPARK_HOME / "conf")
    if os.path.exists(configuration / "spark-env.sh") or not os.access(_WRAPPER_HOME / "bin/java", os.X_OK):
        return {}
    return {"JAVA_HOME": str(_WRAPPER_HOME), "COMMITLAKE_JAVA_HOME": os.environ.get("JAVA_HOME", "")}


def launcher_variables(archive: ClassArchive | None) -> dict[str, str]:
    """Return the variables that load the archive. Empty if it is not ready."""
    if archive is None or not (options := archive.use()):
        return {}
    # The JVM takes the last value of an option, so the user's own win.
    return {"SPARK_SUBMIT_OPTS": f"{options} {os.environ.get('SPARK_SUBMIT_OPTS', '')}".rstrip()}


def launcher_settings(archive: ClassArchive | None) -> dict[str, str]:
    """Return the settings that give the driver the class path of the archive's build. Empty if it is not ready."""
    return {CLASS_PATH: archive.class_path} if archive is not None and archive.is_ready else {}
