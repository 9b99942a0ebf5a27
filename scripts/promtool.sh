#!/usr/bin/env bash
# Print the path of promtool, installing it into the user's cache from Debian's packages if necessary.
# conda-forge's prometheus package does not include it.
set -euo pipefail

command -v promtool && exit 0
promtool="${XDG_CACHE_HOME:-$HOME/.cache}/commitlake/prometheus/bin/promtool"
if [ ! -x "$promtool" ]; then
    if ! command -v apt-get >/dev/null; then
        echo "error: the alert rule tests need promtool on the PATH; install Prometheus" >&2
        exit 1
    fi
    # A fresh container has no package lists.
    if [ "$(id -u)" = 0 ]; then apt-get update -qq >&2; fi
    # Unpack instead of installing, which would need root and start a server. Newer releases split out promtool.
    download="$(mktemp -d)"
    trap 'rm -rf "$download"' EXIT
    (cd "$download" && { apt-get download promtool 2>/dev/null || apt-get download prometheus; } && dpkg -x ./*.deb .) >&2
    install -D "$download/usr/bin/promtool" "$promtool"
fi
echo "$promtool"
