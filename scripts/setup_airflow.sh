#!/usr/bin/env bash
# Install the pinned Airflow into .airflow/venv, or with the argument `oldest`, the oldest supported one into .airflow/oldest.
#
# Airflow needs its own environment, because its Spark provider installs pyspark-client, which overwrites pyspark's files.
# Like setup.sh, this script is idempotent and safe to interrupt.
#
# To regenerate requirements/airflow-oldest.txt (the DAGs never import pyspark, so it is left out):
#     printf 'apache-airflow==3.2.0\napache-airflow-providers-apache-spark==6.0.0\nsetuptools\n' | uv pip compile - \
#         --python-version 3.14 --exclude-newer 2026-04-30 --no-emit-package pyspark-client --no-emit-package py4j \
#         --generate-hashes --no-annotate --no-header -o requirements/airflow-oldest.txt
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/setup.sh"

main_airflow() {
    mkdir -p .setup .airflow
    wait_for_other_setup
    find_python
    if [ "${1:-}" = oldest ]; then
        PIP_NO_DEPS=1 install_airflow airflow-oldest .airflow/oldest
    else
        install_airflow airflow .airflow/venv
    fi
    [ "${did_something:-no}" = yes ] && say "Airflow is set up; try: make airflow-demo" || say "nothing to do for Airflow"
}

# install_airflow NAME DIRECTORY
install_airflow() {
    local wanted requirements="requirements/$1.txt"
    wanted=$(digest "$requirements" requirements/setup.txt)
    is_done "$1" "$wanted" && [ -x "$2/bin/airflow" ] && return
    rm -f ".setup/$1"
    make_environment "$2"
    say "installing $requirements (up to 700 MB, a minute or two)"
    install_pinned "$2" "$requirements"
    done_with "$1" "$wanted"
}

main_airflow "$@"
