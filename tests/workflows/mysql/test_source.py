"""Which URLs are accepted."""

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.workflows.mysql.source import MysqlSource


@pytest.mark.parametrize(
    ("url", "code"),
    [
        ("jdbc:mysql://db/shop?user=a&password=s3cret", "CREDENTIALS_IN_URI"),
        ("jdbc:mysql://a:s3cret@db/shop", "CREDENTIALS_IN_URI"),
        ("jdbc:mysql://(host=db,password=s3cret)/shop", "INVALID_OPTION"),
        ("jdbc:mysql://db/shop?sslMode=s3cret", "INVALID_OPTION"),
        ("jdbc:mysql://db:3306", "INVALID_OPTION"),
        ("jdbc:postgresql://db/shop", "INVALID_OPTION"),
        ("jdbc:mysql://db/shop", "MISSING_OPTION"),
    ],
)
def test_bad_url_is_not_quoted(url, code, monkeypatch):
    monkeypatch.delenv("MYSQL_USER", raising=False)
    with pytest.raises(BadInput) as raised:
        MysqlSource.parse(url, "--snapshot")
    assert (raised.value.code, "s3cret" in str(raised.value)) == (code, False)


def test_password_is_not_shown(monkeypatch):
    monkeypatch.setenv("MYSQL_PASSWORD", "s3cret")
    source = MysqlSource.parse("jdbc:mysql://db:3306/shop?user=canal&sslMode=verify-full", "--snapshot")
    assert (
        source.properties.items() >= {"user": "canal", "password": "s3cret", "sslMode": "verify-full"}.items()
    )
    assert "s3cret" not in f"{source} {source!r} {source.url}"


@pytest.mark.parametrize(
    ("url", "mode"),
    [
        ("mysql://db/shop?useUnicode=true", None),
        ("mysql://db/shop?sslMode=PREFERRED", None),
        ("mysql://db/shop?sslMode=REQUIRED&useSSL=false", "trust"),
        ("mysql://db/shop?sslMode=VERIFY_IDENTITY", "verify-full"),
        ("mysql://db/shop?sslMode=VERIFY_FULL", "verify-full"),
        ("mysql://db/shop?characterEncoding=utf8&amp;useSSL=false", "disable"),
        ("mysql://db/shop?useSSL=true&serverTimezone=GMT%2B8", "verify-full"),
        ("mysql://db/shop?useSSL=true&verifyServerCertificate=false", "trust"),
        ("mysql://db/shop?useSSL=true&serverSslCert=ca.pem", "verify-full"),
        ("mariadb://db/shop?useSsl=true", "verify-full"),
    ],
)
def test_tls_options_keep_their_meaning(url, mode):
    assert MysqlSource.parse(f"jdbc:{url}&user=a", "--snapshot").options.get("sslMode") == mode
