"""Parse broker.conf, a broker's settings file."""

import json
from collections.abc import Mapping

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.java_properties import java_properties
from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.storage.rocketmq.settings import SETTINGS, setting_violation, true_or_false


def read_broker_conf(spark: SparkSession, content: bytes, file: str) -> dict[str, str]:
    """Parse a broker.conf with Java's Properties, as a broker does. Its comments may be in any encoding, such as GBK.

    Drops two settings with which commitlake records what a store replicates: mirrorOf, and haMasterAddress, which is a
    network address for a broker but a store URI here.

    Args:
        file: The file name, for error messages.

    Raises:
        BadInput: If Java rejects the text.
    """
    try:
        named = java_properties(spark, content.decode(json.detect_encoding(content), "replace"))
    except ValueError as failure:
        raise BadInput(
            f"{file} is not a broker.conf that Java can read: {with_period(failure)}",
            code="INVALID_BROKER_CONF",
        ) from None
    return {name: value for name, value in named.items() if name not in ("", "haMasterAddress", "mirrorOf")}


def usable_settings(conf: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
    """Interpret a broker.conf as leniently as a broker does, and return the valid settings and a warning per deviation.

    Unknown names and invalid values are ignored, except that Java reads an invalid boolean as false.
    """
    usable, warnings = {}, []
    for name, text in conf.items():
        if (invalid := setting_violation(name, text)) is None:
            usable[name] = text
        else:
            if name in SETTINGS and SETTINGS[name].parse is true_or_false:
                usable[name] = "false"
            warnings.append(
                f"broker.conf: {invalid}. It is {'read as false' if name in usable else 'ignored'}."
            )
    return usable, warnings
