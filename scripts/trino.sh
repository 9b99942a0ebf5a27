#!/usr/bin/env bash
# Download Trino's server to .setup/trino, with only its Delta Lake plugin. Idempotent. Run by `make test-trino`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

version=476
sha256=cfd5accde17e8ebd251eeeb78aed1f490e77bb3a164d95a0f454bf8a7c1cbd3f
folder=.setup/trino
archive=$folder/trino-server-$version.tar.gz

[ ! -e "$folder/$version.complete" ] || exit 0
echo "trino: fetching the server (800 MB)" >&2
rm -rf "$folder" && mkdir -p "$folder"
mvn --quiet --batch-mode org.apache.maven.plugins:maven-dependency-plugin:3.6.1:copy \
    -Dartifact="io.trino:trino-server:$version:tar.gz" -DoutputDirectory="$PWD/$folder"
echo "$sha256  $archive" | shasum -a 256 --check --status || {
    echo "error: $archive does not have the expected checksum" >&2
    exit 1
}
# The plugins share their jars through hard links, so all have to be unpacked.
tar -xzf "$archive" -C "$folder" --strip-components=1
rm "$archive"
find "$folder/plugin" -mindepth 1 -maxdepth 1 ! -name delta-lake -exec rm -r {} +
touch "$folder/$version.complete"
