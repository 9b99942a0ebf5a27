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
        ("mariadb://db/shop?useSsl=true&disableSslHostnameVerification=true", "verify-ca"),
        ("mysql://db/shop?serverSslCert=ca.pem", "verify-ca"),
        ("mysql://db/shop?sslMode=REQUIRED&SERVERSSLCERT=ca.pem", "verify-ca"),
        ("mysql://db/shop?sslMode=PREFERRED&trustCertificateKeyStoreUrl=file:ca.jks", "verify-ca"),
        ("mysql://db/shop?sslMode=REQUIRED&verifyServerCertificate=true", "verify-ca"),
        ("mysql://db/shop?sslMode=VERIFY_CA&verifyServerCertificate=false&serverSslCert=ca.pem", "verify-ca"),
        ("mysql://db/shop?requireSSL=true", "trust"),
        ("mysql://db/shop?clientCertificateKeyStoreUrl=file:me.jks", "trust"),
        ("mysql://db/shop?tlsVersions=TLSv1.3", "trust"),
        ("mysql://db/shop?useSSL=false&verifyServerCertificate=false&requireSSL=false", "disable"),
    ],
)
def test_tls_options_keep_their_meaning(url, mode):
    assert MysqlSource.parse(f"jdbc:{url}&user=a", "--snapshot").options.get("sslMode") == mode


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ("sslMode=DISABLED&serverSslCert=ca.pem", "CONFLICTING_OPTIONS"),
        ("sslMode=DISABLED&useSSL=true", "CONFLICTING_OPTIONS"),
        ("sslMode=VERIFY_CA&sslMode=DISABLED", "CONFLICTING_OPTIONS"),
        ("sslmode=DISABLED&sslMode=VERIFY_CA", "CONFLICTING_OPTIONS"),
        ("trustStore=a.jks&trustCertificateKeyStoreUrl=b.jks", "CONFLICTING_OPTIONS"),
        ("useSSL=false&requireSSL=true", "CONFLICTING_OPTIONS"),
        ("useSSL=false&keyStore=me.jks", "CONFLICTING_OPTIONS"),
        ("useSSL=true&verifyServerCertificate=false&serverSslCert=ca.pem", "CONFLICTING_OPTIONS"),
        ("trustServerCertificate=true&trustStore=ca.jks", "CONFLICTING_OPTIONS"),
        ("serverSslCert=ca.pem&trustStore=ca.jks", "CONFLICTING_OPTIONS"),
        ("ssl-ca=ca.pem", "INVALID_OPTION"),
        ("ssl=true", "INVALID_OPTION"),
        ("useSSL=ture", "INVALID_OPTION"),
    ],
)
def test_tls_option_without_an_effect_is_refused(options, code):
    with pytest.raises(BadInput) as raised:
        MysqlSource.parse(f"jdbc:mysql://db/shop?user=a&{options}", "--snapshot")
    assert raised.value.code == code


def test_tls_options_of_connector_j_get_the_drivers_names():
    url = "jdbc:mysql://db/shop?user=a&enabledTLSProtocols=TLSv1.2&tlsCiphersuites=X"
    assert (
        MysqlSource.parse(url, "--snapshot").properties.items()
        >= {"enabledSslProtocolSuites": "TLSv1.2", "enabledSslCipherSuites": "X"}.items()
    )
