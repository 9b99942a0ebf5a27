#!/bin/sh
# Install MySQL and PostgreSQL from conda-forge, and the jars of Canal and Debezium, for the live runs of tests/databases.
# With the argument `mysql` or `postgres`, install only that server.
set -eu
cd "$(dirname "$0")/.."

install() { # NAME PROGRAM PACKAGE
    [ -x ".setup/$1/bin/$2" ] && return
    for client in micromamba mamba conda; do
        if command -v "$client" >/dev/null; then
            "$client" create --yes --quiet --prefix "$PWD/.setup/$1" --override-channels --channel conda-forge "$3"
            return
        fi
    done
    echo "The live runs need $3. Install micromamba, mamba or conda." >&2
    exit 1
}

only=${1:-}
[ "${only:-mysql}" != mysql ] || install mysql mysqld mysql-server=8.0.33
[ "${only:-postgres}" != postgres ] || install postgres postgres postgresql=16
[ -z "$only" ] || exit 0
scripts/test_jars.sh canal tests/databases/canal/pom.xml
scripts/test_jars.sh debezium tests/databases/debezium/pom.xml
