"""Views give the same rows whatever the settings of the user's session."""

import pytest

from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.views.read import VIEWS
from tests.harness import START_MS

UNUSUAL = {
    "spark.sql.ansi.enabled": "false",
    "spark.sql.session.timeZone": "Asia/Kathmandu",
    "spark.sql.parser.escapedStringLiterals": "true",
    "spark.sql.caseSensitive": "true",
}


@pytest.mark.parametrize("name", VIEWS)
def test_view_sql_has_no_setting_dependent_literals(name):
    assert not {"\\", '"'} & set(VIEWS[name].text)


@pytest.mark.parametrize("name", VIEWS)
def test_view_sql_fits_an_embedded_hive_metastore(name):
    text = VIEWS[name].over({read: f"`{'d' * 128}`.`{read}`" for read in VIEWS[name].reads})
    assert (text.isascii(), len(text) <= 32_700) == (True, True)


@pytest.mark.slow
@pytest.mark.parametrize("name", VIEWS)
def test_rows_do_not_depend_on_session_settings(real_broker, harness, name):
    if name == "archived_messages":  # an imported store has none
        scenario = harness()
        scenario.append({"append_id": f"archive {'AB' * 16} {START_MS} 3 7 broker-a"})
        store = scenario.store
    else:
        store = real_broker("4.9.7-plain").store
    session = cloned(store.spark)
    for setting, value in UNUSUAL.items():
        session.conf.set(setting, value)
    usual, unusual = (
        sorted(map(repr, getattr(each, name).collect())) for each in (store, StoreTables(session, store.uri))
    )
    assert usual
    assert unusual == usual
