#!/usr/bin/env bash
# Create or update .venv, jars/ and the class archive from the lock files. Run by `make setup`.
#
# Idempotent and safe to interrupt: each step finishes by writing a digest of its inputs to .setup/, and is skipped while
# that digest matches.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# main [dev | demo [OPTION...]]: `dev` also installs the development tools, and `demo` runs the demo afterwards.
main() {
    mkdir -p .setup
    wait_for_other_setup
    check_make
    find_java
    find_python
    install_packages
    [ "${1:-}" != dev ] || install_dev_packages
    write_find_spark_home
    install_project
    install_jars
    [ "${1:-}" != demo ] || { demo "${@:2}"; return; }
    build_class_archive
    [ "${did_something:-no}" = yes ] && say "set up; try: make demo" || say "nothing to do"
}

say() { echo "setup: $*" >&2; }

stop() {
    echo "error: $*" >&2
    exit 1
}

# Concurrent runs would delete each other's environment. Without flock (macOS), nothing prevents that.
wait_for_other_setup() {
    command -v flock >/dev/null || return 0
    exec 9>.setup/lock
    flock --nonblock 9 || { say "waiting for another setup in this folder" && flock 9; }
}

check_make() {
    command -v make >/dev/null || stop "make is missing; install GNU make (Debian: apt-get install make)"
}

find_java() {
    local version
    java=java
    if [ -n "${JAVA_HOME:-}" ]; then
        java=$JAVA_HOME/bin/java
        [ -x "$java" ] || stop "commitlake needs Java 25 or newer; JAVA_HOME is $JAVA_HOME, where bin/java is missing; install a JDK and set JAVA_HOME"
    fi
    command -v "$java" >/dev/null || stop "commitlake needs Java 25 or newer; found none; install a JDK (Debian 13: apt-get install openjdk-25-jdk-headless)"
    # 1.8.0_412 is Java 8, 25.0.3 is 25.
    version=$("$java" -version 2>&1 | sed -nE 's/.*version "(1\.)?([0-9]+).*/\2/p' | head -1) || true
    [ -n "$version" ] || stop "commitlake needs Java 25 or newer; $(command -v "$java") does not report its version; install a JDK and set JAVA_HOME"
    [ "$version" -ge 25 ] || stop "commitlake needs Java 25 or newer; found $version at $(command -v "$java"); install a JDK and set JAVA_HOME"
    "${java}c" -version >/dev/null 2>&1 ||
        say "found Java but no JDK, so jobs are slower, S3 is read-only and some tests are skipped; install a JDK (Debian 13: apt-get install openjdk-25-jdk-headless)"
}

find_python() {
    local candidate found="" wanted
    wanted=$(<.python-version)
    for candidate in ${PYTHON:-python$wanted python3 python}; do
        command -v "$candidate" >/dev/null || continue
        # A version manager's shim can exist without a working interpreter.
        python_version=$("$candidate" -c 'import sys; print("%d.%d.%d" % sys.version_info[:3])' 2>/dev/null) || continue
        found="${found:+$found, }$python_version at $(command -v "$candidate")"
        case $python_version in "$wanted".*) python=$candidate && return ;; esac
    done
    stop "commitlake needs Python $wanted; found ${found:-none}; install one, or run: make setup PYTHON=/path/to/python"
}

# is_done STEP DIGEST
is_done() { [ "$(cat ".setup/$1" 2>/dev/null)" = "$2" ]; }

done_with() { echo "$2" >".setup/$1.new" && mv ".setup/$1.new" ".setup/$1" && did_something=yes; }

digest() { { cat "$@" && echo "$python_version $PWD"; } | sha256 | cut -d' ' -f1; }

sha256() { if command -v sha256sum >/dev/null; then sha256sum "$@"; else shasum -a 256 "$@"; fi; }

install_packages() {
    local wanted
    wanted=$(digest requirements/runtime.txt requirements/setup.txt)
    is_done packages "$wanted" && [ -x .venv/bin/python ] && return
    rm -f .setup/packages .setup/dev-packages .setup/project
    make_environment .venv
    say "installing requirements/runtime.txt (about 500 MB and one minute)"
    install_pinned .venv requirements/runtime.txt
    done_with packages "$wanted"
}

install_dev_packages() {
    local wanted
    wanted=$(digest requirements/dev.txt)
    is_done dev-packages "$wanted" && return
    # A different stamp means an outdated or interrupted installation, so rebuild the environment.
    [ ! -e .setup/dev-packages ] || { rm -f .setup/packages && install_packages; }
    echo begun >.setup/dev-packages
    say "installing requirements/dev.txt"
    install_pinned .venv requirements/dev.txt
    done_with dev-packages "$wanted"
}

# make_environment FOLDER: create an empty environment with the installers. Reusing one would keep obsolete packages, and
# partial ones from an interrupted run.
make_environment() {
    say "creating $1 with Python $python_version"
    "$python" -m venv --clear "$1" ||
        stop "$python cannot create a virtual environment; install its venv module (Debian: apt-get install python3-venv)"
    pip_install "$1" --require-hashes -r requirements/setup.txt ||
        stop "cannot install the packages; see pip's output above and check that the package index is reachable"
}

# install_pinned FOLDER FILE: uv is about seven times as fast as pip, but ignores pip's configuration. Use pip if that sets
# an index or a proxy, or if uv fails.
install_pinned() {
    if ! "$1/bin/python" -m pip config list | grep -qE "\.(index-url|extra-index-url|no-index|proxy|trusted-host|client-cert)="; then
        uv_install "$1" "$2" >.setup/uv.log 2>&1 && return
        say "uv failed (see .setup/uv.log); trying pip"
    fi
    pip_install "$1" --require-hashes -r "$2" ||
        stop "cannot install the packages; see pip's output above and check that the package index is reachable"
}

# Lock files are complete, so skip dependency resolution, which would download PySpark's source twice. Its wheel is unpacked
# immediately, so skip compression too, and free the gigabyte that uv caches for it.
uv_install() {
    uv_no_deps "$1" --require-hashes --config-settings-package pyspark:--build-option=--compression=stored -r "$2" &&
        { "$1/bin/uv" cache clean --quiet pyspark pyspark-client || true; }
}

uv_no_deps() {
    "$1/bin/uv" pip install --quiet --python "$1/bin/python" --no-deps --no-build-isolation "${@:2}"
}

# Build tools come from requirements/setup.txt, so that every download has a pinned hash.
pip_install() {
    "$1/bin/python" -m pip install --quiet --disable-pip-version-check --no-compile --use-pep517 --no-build-isolation "${@:2}"
}

# Lets .venv/bin/spark-submit and spark-sql run without activating the environment. PySpark's version of this script asks the
# python3 on the PATH. commitlake itself does not use it.
write_find_spark_home() {
    rm -f .venv/bin/find-spark-home # may be a link into uv's cache
    cat >.venv/bin/find-spark-home <<'SCRIPT'
#!/usr/bin/env bash
bin=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
export SPARK_HOME=$(cd "$bin"/../lib/python3.*/site-packages/pyspark && pwd)
export PYSPARK_PYTHON=${PYSPARK_PYTHON:-$bin/python}
SCRIPT
}

install_project() {
    local wanted
    wanted=$(digest pyproject.toml)
    is_done project "$wanted" && [ -x .venv/bin/commitlake ] && return
    say "installing the commitlake command"
    uv_no_deps .venv --editable . >.setup/uv.log 2>&1 || pip_install .venv --no-deps --editable . ||
        stop "cannot install the commitlake command; see pip's output above"
    done_with project "$wanted"
}

# Fills the user's jar cache, which commitlake reads. Copying the Delta jars to jars/ verifies them, and lets plain
# spark-submit use the bundled profiles.
install_jars() {
    local wanted
    wanted=$(find java -name '*.java' -exec cat {} + | digest - scripts/jars.sha256)
    is_done jar-inputs "$wanted" && jars_match_lock jars && return
    say "installing the jars"
    rm -rf .setup/jars && mkdir .setup/jars
    .venv/bin/commitlake install_jars >/dev/null
    .venv/bin/python -c 'from commitlake.pipelines.engine.runtime.delta_jars import delta_jars; print(*delta_jars(), sep="\n")' |
        while read -r jar; do cp "$jar" .setup/jars; done
    jars_match_lock .setup/jars || stop "the jars in .setup/jars do not match scripts/jars.sha256; jars/ was not changed"
    jars_match_lock jars || { rm -rf jars && mv .setup/jars jars; }
    done_with jar-inputs "$wanted"
}

# jars_match_lock FOLDER: whether it holds exactly the jars in scripts/jars.sha256.
jars_match_lock() {
    [ "$(ls "$1" 2>/dev/null | sort)" = "$(awk '{print $2}' scripts/jars.sha256 | sort)" ] || return 1
    (cd "$1" && sha256 --check --status -) <scripts/jars.sha256
}

# The CLI would build it in the background, but the tests only use it. Does nothing if it exists.
build_class_archive() {
    [ "${did_something:-no}" = no ] || say "checking the JVM class archive (building it takes a minute or two)"
    .venv/bin/commitlake install_jars --class-archive >/dev/null || say "commands will start more slowly"
}

demo() {
    exec 9>&- # Release the setup lock.
    .venv/bin/commitlake demo "$@"
    printf '\nRun `source .venv/bin/activate` to put commitlake on the PATH.\n'
}

# Other scripts source this file for its functions.
if [ "${BASH_SOURCE[0]}" = "$0" ]; then main "$@"; fi
