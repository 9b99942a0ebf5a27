"""The delay and delay level of a retry. Needs no Spark."""

import pyarrow as pa
import pytest

from commitlake.pipelines.messaging.consume.batch_outcome import FAILED
from commitlake.pipelines.messaging.retry.backoff import with_backoff
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX, Settings

pytestmark = pytest.mark.quick

SETTINGS = Settings.of({"retryDelayLevel": "2s 4s 6s 8s", "messageDelayLevel": "1s 5s 10s"})
OWN = (1_000, 7_000)


@pytest.mark.parametrize(
    ("own_delays_ms", "reconsume_times", "delay_level", "return_type", "level", "delay_ms"),
    [
        ((), 0, 0, "FAILED", 3, 6_000),
        ((), 1, None, "FAILED", 4, 8_000),
        ((), 9, 0, "FAILED", 12, 8_000),
        ((), INT_MAX, 0, "FAILED", INT_MAX, 8_000),
        ((), -3, 0, "FAILED", 0, 1_000),  # like a broker, for a level that it does not have
        ((), 9, 1, "FAILED", 1, 2_000),
        ((), 0, 99, "FAILED", 99, 8_000),
        ((), 9, 3, "TIME_OUT", 3, 6_000),
        (OWN, 0, 0, "FAILED", 1, 1_000),
        (OWN, 1, None, "FAILED", 3, 7_000),
        (OWN, 9, 0, "FAILED", 3, 7_000),
        (OWN, 0, 3, "TIME_OUT", 1, 1_000),
        (OWN, 0, 3, "FAILED", 3, 6_000),
        (OWN, 0, -1, "FAILED", 1, 1_000),
    ],
)
def test_backoff(own_delays_ms, reconsume_times, delay_level, return_type, level, delay_ms):
    row = {"reconsume_times": reconsume_times, "delay_level": delay_level, "return_type": return_type}
    (found,) = with_backoff(pa.Table.from_pylist([row], FAILED), SETTINGS, own_delays_ms).to_pylist()
    # The requested level stays, because a negative one makes a dead letter.
    assert (found["level"], found["delay_ms"], found["delay_level"]) == (level, delay_ms, delay_level)
