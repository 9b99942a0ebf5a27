"""Former names of definitions that are now in pipelines.runtime."""

from commitlake.pipelines.runtime.profiles import LOCAL_PROFILE as SETTINGS_FILE
from commitlake.pipelines.runtime.profiles import WAREHOUSE, read_settings
from commitlake.pipelines.runtime.resources import CLASS_ARCHIVE as CLASSES
from commitlake.pipelines.runtime.resources import HOME as PROJECT

__all__ = ["CLASSES", "PROJECT", "SETTINGS_FILE", "WAREHOUSE", "read_settings"]
