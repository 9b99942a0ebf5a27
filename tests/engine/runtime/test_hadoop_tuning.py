"""A command's application gets a tuned Hadoop, which behaves as before."""

import stat

import pytest

from commitlake.pipelines.engine.runtime.hadoop_tuning import LOCAL_FILE_SYSTEM
from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.engine.spark_internals.jvm import jvm
from tests.prerequisites import needs_jdk, needs_linux

pytestmark = needs_jdk


def test_shrunk_configuration_keeps_its_values(spark):
    conf = jvm(spark).org.apache.hadoop.mapred.JobConf()
    conf.set("yarn.resourcemanager.hostname", "mine", "a test")
    before = dict(conf.getValByRegex("^(?!yarn)"))
    jvm(spark).io.commitlake.storage.HadoopDefaults.shrink(conf)
    assert dict(conf.getValByRegex("^(?!yarn)")).items() >= before.items()
    assert conf.get("yarn.resourcemanager.hostname") == "mine"
    assert list(conf.getPropertySources("yarn.resourcemanager.hostname")) == ["a test"]
    assert list(conf.getPropertySources("fs.defaultFS")) == []


def test_application_is_tuned(spark, tmp_path):
    assert hadoop_path(spark, str(tmp_path))[1].getClass().getName() == LOCAL_FILE_SYSTEM
    assert HadoopRuntime(spark).source("fs.trash.interval") is None


def test_rename_never_replaces_a_file(spark, tmp_path):
    for name in "ab":
        (tmp_path / name).write_text(name)
    (a, files), (b, _), (c, _) = (hadoop_path(spark, str(tmp_path / name)) for name in "abc")
    assert (files.rename(a, b), files.rename(a, c)) == (False, True)
    assert {each.name: each.read_text() for each in tmp_path.iterdir()} == {"b": "b", "c": "a"}


@needs_linux
@pytest.mark.parametrize(
    ("create", "before", "wanted", "after"),
    [("touch", 0o600, "644", 0o644), ("mkdir", 0o2775, "755", 0o2755), ("mkdir", 0o777, "1777", 0o1777)],
)
def test_permissions_are_those_of_chmod(spark, tmp_path, create, before, wanted, after):
    target = tmp_path / "target"
    getattr(target, create)()
    target.chmod(before)
    path, files = hadoop_path(spark, str(target))
    files.setPermission(path, jvm(spark).org.apache.hadoop.fs.permission.FsPermission(wanted))
    assert stat.S_IMODE(target.stat().st_mode) == after
