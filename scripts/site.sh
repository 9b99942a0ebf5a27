#!/usr/bin/env bash
# Install the site generator in a separate environment, and build the documentation site. Run by `make site`.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/setup.sh"

install_generator() {
    local wanted
    wanted=$(digest requirements/site.txt requirements/setup.txt)
    is_done site "$wanted" && [ -x .setup/site-venv/bin/zensical ] && return
    rm -f .setup/site
    make_environment .setup/site-venv
    install_pinned .setup/site-venv requirements/site.txt
    done_with site "$wanted"
}

mkdir -p .setup
wait_for_other_setup
find_python
install_generator
exec 9>&- # Release the setup lock.
.setup/site-venv/bin/python scripts/build_site.py
