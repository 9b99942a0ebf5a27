#!/usr/bin/env bash
# scripts/fresh_machine.sh [COMMAND...]: run `make demo` and `make test`, or other shell commands, as a new user would.
#
# They run in a new clone of HEAD, without root and with an empty home directory. The PATH has only Debian's base system,
# make, git, the supported Python and a JRE. The trial's directory is kept if a command fails, or with KEEP=1.
#
# Needs Debian, a Python that other users can run, and a JDK from which to make the JRE.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/setup.sh"

say() { echo "fresh machine: $*" >&2; }

main_trial() {
    local command
    [ $# -gt 0 ] || set -- "make demo" "make test"
    find_python
    trial=$(mktemp -d /tmp/commitlake-trial.XXXXXX)
    mkdir "$trial"/{bin,home,tmp}
    link_base_system
    link_python
    make_jre
    git clone --quiet --no-local -c advice.detachedHead=false . "$trial/commitlake"
    [ "$EUID" != 0 ] || chown -R --no-dereference nobody:nogroup "$trial"
    as_new_user "python3 -c ''" ||
        stop "the trial's user cannot run $(readlink "$trial/bin/python3"); set PYTHON to an interpreter outside your home directory"
    for command in "$@"; do
        say "$command"
        as_new_user "$command" || stop "\`$command\` failed; the clone is in $trial/commitlake"
    done
    say "passed in $SECONDS seconds"
    if [ -n "${KEEP:-}" ]; then say "kept $trial"; else rm -rf "$trial"; fi
}

link_base_system() {
    local packages
    # A Python installation comes with openssl.
    packages=$(dpkg-query --show --showformat '${db:Status-Status} ${Priority} ${Package}\n' |
        awk '$1 == "installed" && ($2 ~ /^(required|important)$/ || $3 ~ /^(make|git|openssl)$/) {print $3}')
    # awk and which are alternatives, which no package lists.
    { dpkg --listfiles $packages && printf '/usr/bin/%s\n' awk which; } | grep -E '^(/usr)?/bin/[^/]+$' |
        while read -r program; do ln -sf "$program" "$trial/bin"; done
}

# Link the interpreter itself, because a version manager's shim or a virtual environment would not work for another user.
link_python() {
    ln -sf "$("$python" -c 'import os, sys; print(os.path.realpath(sys.executable))')" "$trial/bin/python3"
}

# Debian's own JRE still has the compiler's module, so it can run a source file. Other vendors' cannot, and nor can this one.
make_jre() {
    local tools=${JAVA_HOME:+$JAVA_HOME/bin/} modules
    command -v "${tools}jlink" >/dev/null || stop "the trial needs jlink; install a JDK and set JAVA_HOME"
    modules=$("${tools}java" --list-modules | cut -d@ -f1 |
        grep -vE '^jdk\.(attach|compiler|editpad|hotspot\.agent|internal\.(ed|le|opt)|jartool|javadoc|jcmd|jconsole|jdeps|jdi|jlink|jpackage|jshell|jstatd)$')
    "${tools}jlink" --add-modules "${modules//$'\n'/,}" --output "$trial/jre"
    "$trial/jre/bin/java" -Xshare:dump >/dev/null # the base class archive, which JREs ship
    ln -s "$trial/jre/bin/java" "$trial/bin"
}

# Only the variables that say how to reach the package registries are passed on.
as_new_user() {
    local name variables=() user=()
    for name in $(compgen -e | grep -iE '_proxy$|^SSL_CERT_|_CA_BUNDLE$|^PIP_(CERT|.*INDEX_URL)$|^UV_.*INDEX|^COMMITLAKE_MAVEN_'); do
        variables+=("$name=${!name}")
    done
    [ "$EUID" != 0 ] || user=(setpriv --reuid nobody --regid nogroup --clear-groups)
    "${user[@]}" env --ignore-environment --chdir "$trial/commitlake" "${variables[@]}" \
        HOME="$trial/home" TMPDIR="$trial/tmp" PATH="$trial/bin" LANG=C.UTF-8 bash -c "$1"
}

main_trial "$@"
