#!/bin/sh
# Install MinIO from conda-forge into .setup/minio, for the S3 tests and benchmark.
set -eu
prefix="$(cd "$(dirname "$0")/.." && pwd)/.setup/minio"
[ -x "$prefix/bin/minio" ] && exit 0

for client in micromamba mamba conda; do
    if command -v "$client" >/dev/null; then
        exec "$client" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge \
            minio-server=2025.01.20.14.49.07
    fi
done
echo "The S3 tests need MinIO. Install micromamba, mamba or conda, or put minio on PATH." >&2
exit 1
