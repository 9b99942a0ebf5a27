"""broker.conf is read as Java reads it."""

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.rocketmq.broker_conf import read_broker_conf

pytestmark = pytest.mark.quick


def test_broker_conf_is_read_as_java_reads_it(spark: SparkSession) -> None:
    text = r"""
# a comment
  ! another
brokerName = broker-b
deleteWhen:04
fileReservedTime 48
namesrvAddr=10.0.0.1:9876;\
            10.0.0.2:9876
storePathRootDir=C:\\store
haMasterAddress=10.0.0.1:10912
regionId=caf\u00e9 \ud83d\ude00
brokerClusterName = first
brokerClusterName=last = wins
with\ space\=sign = x
lonely
 = a value without a name
"""
    assert read_broker_conf(spark, text.encode(), "broker.conf") == {
        "brokerName": "broker-b",
        "deleteWhen": "04",
        "fileReservedTime": "48",
        "namesrvAddr": "10.0.0.1:9876;10.0.0.2:9876",
        "storePathRootDir": r"C:\store",
        "regionId": "café 😀",
        "brokerClusterName": "last = wins",
        "with space=sign": "x",
        "lonely": "",
    }


def test_comments_and_line_continuations_follow_java(spark: SparkSession) -> None:
    text = "# text \\\na=1\nb=x\\\n#y\n"
    assert read_broker_conf(spark, text.encode(), "broker.conf") == {"a": "1", "b": "x#y"}


@pytest.mark.parametrize("encoding", ["gbk", "utf-8-sig", "utf-16"])
def test_editors_encodings_are_read(spark: SparkSession, encoding: str) -> None:
    assert read_broker_conf(spark, "a=1\n# 集群名字\nb=2\n".encode(encoding), "broker.conf") == {
        "a": "1",
        "b": "2",
    }


def test_invalid_escape_is_reported_with_its_file(spark: SparkSession) -> None:
    with pytest.raises(
        BadInput, match=r"^b\.conf is not a broker\.conf that Java can read: Malformed .uxxxx"
    ):
        read_broker_conf(spark, rb"regionId=caf\u00g9", "b.conf")
