"""The manual's systemd unit lets the service find a message that kills its listener."""

from configparser import ConfigParser

from tests.paths import PROJECT


def test_unit_keeps_the_service_running_if_a_listener_is_killed_for_memory():
    page = (PROJECT / "docs" / "ready-for-production.md").read_text(encoding="utf-8")
    unit = ConfigParser(interpolation=None)
    unit.read_string(page.partition("```ini\n")[2].partition("```")[0])
    assert (unit["Service"]["OOMPolicy"], unit["Service"]["KillMode"]) == ("continue", "mixed")
