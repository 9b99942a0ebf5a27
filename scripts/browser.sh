#!/usr/bin/env bash
# Install Debian's chromium for the report's browser tests, unless it is on the PATH.
set -euo pipefail

command -v chromium >/dev/null && exit 0
if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
    echo "browser: installing chromium" >&2
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends chromium >&2
    exit 0
fi
echo "error: the report's browser tests need chromium on the PATH; install it (Debian: apt-get install chromium)" >&2
exit 1
