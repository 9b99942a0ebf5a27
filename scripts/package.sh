#!/usr/bin/env bash
# Write the cluster bundle to dist/. Run by `make package`; arguments go to `commitlake package`.
#
# For nodes on another platform: make package PLATFORM=manylinux_2_28_aarch64
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/setup.sh"

wait_for_other_setup
if [ -n "${PLATFORM:-}" ]; then
    say "downloading the pinned packages for $PLATFORM"
    rm -rf build/packages
    # The cluster provides PySpark, which has no wheel.
    awk '/^[a-z]/ {keep = $0 !~ /^pyspark==/} keep' requirements/runtime.txt >.setup/executors.txt
    # pip does not infer that older manylinux wheels are compatible, and some packages have no newer one.
    pip_install .venv --no-deps --require-hashes --only-binary=:all: --target build/packages -r .setup/executors.txt \
        --platform "$PLATFORM" --platform "${PLATFORM/manylinux_2_??/manylinux2014}" ||
        stop "cannot download the packages for $PLATFORM; see pip's output above"
    set -- --packages-from build/packages "$@"
fi
.venv/bin/commitlake package --to dist "$@"
