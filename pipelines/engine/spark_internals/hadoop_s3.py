"""Translate a session's `fs.s3a.*` settings for pyarrow, so that Python and the JVM reach the same server."""

import configparser
import os
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from pyarrow import fs
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.engine.spark_internals.jvm import java_session
from commitlake.pipelines.uris import S3_SCHEMES, expect_no_secret, scheme_of

S3A_FILE_SYSTEM = "org.apache.hadoop.fs.s3a.S3AFileSystem"
# Keys in fs.s3a.* settings, then the SDK's chain. Unlike Hadoop's default, it includes profiles, web identity and SSO.
DEFAULT_PROVIDERS = (
    "org.apache.hadoop.fs.s3a.TemporaryAWSCredentialsProvider",
    "org.apache.hadoop.fs.s3a.SimpleAWSCredentialsProvider",
    "software.amazon.awssdk.auth.credentials.DefaultCredentialsProvider",
)
# S3-compatible servers accept this signing region unless they are configured otherwise.
DEFAULT_REGION = "us-east-1"
# S3A's defaults. pyarrow's are 1 and 3 seconds, and a server can be silent for longer while it copies a large object.
CONNECT_TIMEOUT_SECONDS, SILENCE_TIMEOUT_SECONDS = 30, 200
# The recorded source of Hadoop settings that were derived from the AWS environment variables and files.
AWS_ENVIRONMENT = "the AWS environment"


@dataclass(frozen=True)
class S3Options:
    """Connection settings for one bucket. Hashable and picklable, so that executors can build their own client."""

    bucket: str
    endpoint: str | None = None
    region: str | None = None
    path_style: bool = False
    anonymous: bool = False
    role_arn: str | None = None
    access_key: str | None = field(default=None, repr=False)
    secret_key: str | None = field(default=None, repr=False)
    session_token: str | None = field(default=None, repr=False)

    def file_system(self) -> fs.FileSystem:
        """Create a pyarrow client. Without keys or a role, it uses the AWS SDK's default credential chain."""
        endpoint = urlsplit(self.endpoint or "https://")
        host = endpoint.hostname or ""
        is_aws = not host or host == "s3.amazonaws.com"
        is_address = ":" in host or host.replace(".", "").isdecimal()
        if self.anonymous:
            credentials: dict[str, object] = {"anonymous": True}
        elif self.role_arn:
            credentials = {"role_arn": self.role_arn}
        else:
            credentials = {
                name: getattr(self, name) for name in ("access_key", "secret_key", "session_token")
            }
        return fs.S3FileSystem(
            region=self.region or (fs.resolve_s3_region(self.bucket) if is_aws else DEFAULT_REGION),
            scheme=endpoint.scheme,
            endpoint_override=None if is_aws else endpoint.netloc + endpoint.path.rstrip("/"),
            force_virtual_addressing=not (self.path_style or is_address),
            connect_timeout=CONNECT_TIMEOUT_SECONDS,
            request_timeout=SILENCE_TIMEOUT_SECONDS,
            **credentials,
        )


def endpoint_from_environment() -> str | None:
    """Return the S3 endpoint in the AWS SDKs' standard environment variables."""
    return os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL") or None


def region_from_environment() -> str | None:
    """Return the region in the AWS environment variables, or else that of the selected profile in the AWS config file."""
    if region := os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION"):
        return region
    config = configparser.RawConfigParser(strict=False, inline_comment_prefixes=("#", ";"))
    try:
        config.read(Path(os.environ.get("AWS_CONFIG_FILE") or "~/.aws/config").expanduser(), encoding="utf-8")
    except configparser.Error, UnicodeDecodeError, RuntimeError:
        return None  # the SDK reports a malformed file if it needs it
    profile = os.environ.get("AWS_PROFILE") or "default"
    sections = [f"profile {profile}", *(["default"] if profile == "default" else [])]
    return next(filter(None, (config.get(section, "region", fallback=None) for section in sections)), None)


def s3_options(spark: SparkSession, uri: str) -> S3Options | None:
    """Read the session's settings for a URI's bucket, or return None if it is not an S3 URI. Call it on the driver."""
    if scheme_of(uri) not in S3_SCHEMES:
        return None
    bucket = urlsplit(expect_no_secret(uri)).netloc
    hadoop = java_session(spark).sessionState().newHadoopConf()

    def setting(name: str) -> str | None:
        for key in (f"fs.s3a.bucket.{bucket}.{name}", f"fs.s3a.{name}"):
            # getPassword also consults Hadoop credential providers.
            if value := "".join(hadoop.getPassword(key) or ()).strip():
                return value
        return None

    configured = setting("endpoint")
    endpoint = configured or endpoint_from_environment()
    if endpoint and "://" not in endpoint:
        is_plain = (setting("connection.ssl.enabled") or "").lower() == "false"
        endpoint = f"{'http' if is_plain else 'https'}://{endpoint}"
    provider = hadoop.get(
        f"fs.s3a.bucket.{bucket}.aws.credentials.provider", hadoop.get("fs.s3a.aws.credentials.provider", "")
    ).partition(",")[0]
    region = setting("endpoint.region") or (region_from_environment() if endpoint else None)
    is_guess = HadoopRuntime(spark).source(f"fs.s3a.bucket.{bucket}.endpoint.region") == AWS_ENVIRONMENT
    # The bucket may be in another region than the environment's. S3A follows that redirect, but pyarrow must look the
    # region up, which is possible only outside China and GovCloud.
    if is_guess and not endpoint and not (region or "").startswith(("cn-", "us-gov-")):
        region = None
    return S3Options(
        bucket,
        endpoint,
        region=region,
        path_style=(setting("path.style.access") or "").lower() == "true"
        or bool(endpoint and not configured),
        anonymous="Anonymous" in provider,
        role_arn=setting("assumed.role.arn") if "AssumedRole" in provider else None,
        access_key=setting("access.key"),
        secret_key=setting("secret.key"),
        session_token=setting("session.token"),
    )


def s3_file_system(uri: str, options: S3Options) -> tuple[fs.FileSystem, str]:
    """Return a pyarrow file system for an S3 URI, and the URI's path in it."""
    return options.file_system(), uri.partition("://")[2].rstrip("/")
