#!/bin/sh
# scripts/gateway_clients.sh go|python: install one of RocketMQ's other clients into .setup, for the gateway's tests.
# Idempotent. Run by tests/prerequisites.py. go.sum and requirements.txt pin the downloads by checksum.
set -eu
cd "$(dirname "$0")/.."
setup=$PWD/.setup sources=tests/brokers/gateway

find_go() {
    command -v go && return
    if [ ! -x "$setup/go/bin/go" ]; then
        client=$(command -v micromamba || command -v mamba || command -v conda) || {
            echo "error: the tests of RocketMQ's Go client need Go 1.27 or later, or micromamba to install it" >&2
            exit 1
        }
        "$client" create --yes --quiet --prefix "$setup/go" --override-channels --channel conda-forge 'go-nocgo>=1.27' >&2
    fi
    echo "$setup/go/bin/go"
}

case $1 in
go)
    go=$(find_go)
    CGO_ENABLED=0 GOTOOLCHAIN=local "$go" build -C "$sources/go" -mod=readonly -buildvcs=false -o "$setup/go-client/producers" .
    ;;
python)
    folder=$setup/python-client pins=$sources/python/requirements.txt
    cmp -s "$pins" "$folder/requirements.txt" && exit 0
    rm -rf "$folder"
    .venv/bin/python -m pip install --quiet --disable-pip-version-check --no-deps --require-hashes --only-binary=:all: \
        --target "$folder" -r "$pins"
    cp "$pins" "$folder"
    ;;
*)
    echo "error: the client is '$1'; expected go or python" >&2
    exit 2
    ;;
esac
