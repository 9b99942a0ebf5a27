#!/usr/bin/env bash
# Print the path of promtool, installing it into the user's cache from conda-forge or Debian if necessary.
set -euo pipefail

command -v promtool && exit 0
prefix="${XDG_CACHE_HOME:-$HOME/.cache}/commitlake/prometheus"
if [ ! -x "$prefix/bin/promtool" ]; then
    if command -v micromamba >/dev/null; then
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge prometheus >&2
    elif command -v apt-get >/dev/null; then
        # Unpack instead of installing, which would need root and start a server. Newer releases split out promtool.
        download="$(mktemp -d)"
        trap 'rm -rf "$download"' EXIT
        (cd "$download" && { apt-get download promtool 2>/dev/null || apt-get download prometheus; } && dpkg -x ./*.deb .) >&2
        install -D "$download/usr/bin/promtool" "$prefix/bin/promtool"
    else
        echo "error: the alert rule tests need promtool; install Prometheus or micromamba" >&2
        exit 1
    fi
fi
echo "$prefix/bin/promtool"
