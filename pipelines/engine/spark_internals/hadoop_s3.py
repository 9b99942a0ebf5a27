"""Translate a session's `fs.s3a.*` settings for pyarrow, so that Python and the JVM reach the same server."""

import os
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from pyarrow import fs
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import java_session
from commitlake.pipelines.uris import S3_SCHEMES, expect_no_secret, scheme_of

S3A_FILE_SYSTEM = "org.apache.hadoop.fs.s3a.S3AFileSystem"
# S3-compatible servers accept this signing region unless they are configured otherwise.
DEFAULT_REGION = "us-east-1"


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
            **credentials,
        )


def endpoint_from_environment() -> str | None:
    """Return the S3 endpoint in the AWS SDKs' standard environment variables."""
    return os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL") or None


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
    return S3Options(
        bucket,
        endpoint,
        region=setting("endpoint.region") or (os.environ.get("AWS_REGION") if endpoint else None),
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
