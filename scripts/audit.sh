#!/usr/bin/env bash
# Check the lock files for known vulnerabilities with pip-audit. Run by `make audit`. Not part of CI, because it needs PyPI's
# vulnerability service and its result can change without a commit.
#
# Exits with status 1 if a package is vulnerable or cannot be looked up.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/setup.sh"

main_audit() {
    mkdir -p .setup
    wait_for_other_setup
    find_python
    install_audit
    local file failed=""
    for file in requirements/*.txt; do
        say "audit of $file"
        # Lock files are complete, so nothing is resolved. --strict fails on packages that PyPI does not know.
        .setup/audit-venv/bin/pip-audit --progress-spinner off --strict --disable-pip --require-hashes -r "$file" || failed="$failed $file"
    done
    [ -z "$failed" ] || stop "vulnerable or unchecked packages in:$failed. See pip-audit's output above, then \
upgrade them as described at the top of the Makefile, or retry with access to PyPI"
}

# pip-audit gets a separate environment because it pins another pip.
install_audit() {
    local wanted
    wanted=$(digest requirements/audit.txt requirements/setup.txt)
    is_done audit "$wanted" && [ -x .setup/audit-venv/bin/pip-audit ] && return
    rm -f .setup/audit
    make_environment .setup/audit-venv
    install_pinned .setup/audit-venv requirements/audit.txt
    done_with audit "$wanted"
}

main_audit
