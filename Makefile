# Development tasks. Everything runs from .venv, which `make setup` creates and keeps current.
#
# To update the lock files after changing pyproject.toml (add --upgrade-package NAME for a newer version):
#     UV=".venv/bin/uv pip compile --python-version 3.14 --generate-hashes --no-annotate --no-header"
#     $UV pyproject.toml -o requirements/runtime.txt
#     $UV --group dev -c requirements/runtime.txt -o requirements/dev.txt
#     $UV --group setup -o requirements/setup.txt
#     $UV --group audit -o requirements/audit.txt
#     $UV --group site -o requirements/site.txt
#     printf 'apache-airflow==3.4.1\napache-airflow-providers-apache-spark==6.4.1\nsetuptools\n' |
#         $UV - -o requirements/airflow.txt
# After upgrading Spark or Delta, `make setup` stops at the jar checksums. To accept the new jars:
#     (cd .setup/jars && sha256sum *.jar) > scripts/jars.sha256

SHELL := /bin/bash
VENV := .venv/bin
PYTEST := $(VENV)/python -m pytest $(PYTEST_ARGS)
# Two workers with one Spark session each, because one leaves a third of two cores idle. Keep the file order from
# tests/conftest.py, which starts the longest first.
PYTEST_PARALLEL := $(PYTEST) -n 2 --dist loadfile --no-loadscope-reorder
SHORT := not slow and not nightly and not install and not release
SHARD ?= core
SINCE ?= HEAD
SEED ?= $(shell echo $$RANDOM)
MINUTES ?= 10
export PYTHON
# Packages are installed uncompiled. Without cached bytecode, every process that a test starts recompiles its imports.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help setup setup-dev demo airflow airflow-demo package wheel test test-quick test-slow test-all test-everything test-nightly \
	test-shard test-draw test-changed test-install test-gateway test-trino test-benchmarks test-fresh coverage minio databases prepare-slow \
	soak soak-s3 release-check bench docs site lint types audit clean

help:
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / {printf "make %-16s %s\n", $$1, $$2}' Makefile

setup: ## Create .venv and download the Delta jars
	@scripts/setup.sh

setup-dev: ## Also install the test, lint and type-checking tools
	@scripts/setup.sh dev

demo: ## Follow a small shop's messages through the queue, then sync them to tables
	@scripts/setup.sh demo $(ARGS)

airflow: setup ## Install Airflow in a separate environment
	@scripts/setup_airflow.sh

airflow-demo: airflow ## Run the DAGs on a sample store, with Airflow's web UI
	@.airflow/venv/bin/python scripts/airflow_demo.py $(if $(KEEP),--keep)

package: setup ## Write the cluster bundle and profiles to dist/
	@scripts/package.sh $(ARGS)

wheel: setup ## Build the sdist and the wheel in dist/
	$(VENV)/uv build --quiet --no-build-isolation --python $(VENV)/python

test: setup-dev ## Run the default tests; WITH=spark,core,3/10,oldest adds those to the same Spark sessions
	$(PYTEST_PARALLEL) --shard "default$(WITH:%=,%)" --durations=15

test-quick: setup-dev ## Run a small subset, for the edit-test loop
	$(PYTEST) -m "quick and $(SHORT)"

test-slow: prepare-slow ## Run the integration tests
	$(PYTEST_PARALLEL) -m "slow and not nightly and not install" --durations=10

test-all: prepare-slow ## Run the short and integration tests together, sharing their fixtures
	$(PYTEST_PARALLEL) -m "not nightly and not install and not release" --durations=25

test-everything: setup-dev ## Run every test except Trino's in one session
	$(PYTEST_PARALLEL) --durations=25

test-nightly: prepare-slow ## Run the longest scenarios, including crashes and clusters
	$(PYTEST) -m "nightly and not install" -v

test-shard: setup-dev ## Run some of the other tests: SHARD=spark, core, 3/10 or spark,core,3/10
	$(PYTEST_PARALLEL) -m "not install" --shard "$(SHARD)" --durations=15

test-draw: setup-dev ## Run slow tests that are drawn at random, as CI does: SEED=7 MINUTES=10
	$(PYTEST_PARALLEL) --draw-seed "$(SEED)" --draw-minutes "$(MINUTES)" -v --durations=15

test-changed: setup-dev ## Run all tests of the packages that differ from a commit: SINCE=main
	$(PYTEST_PARALLEL) -m "not install" --changed-since "$(SINCE)" || test $$? = 5

test-install: setup-dev ## Install and run the package on the oldest and newest supported engine
	$(PYTEST) -n 2 --dist loadscope -m install --durations=10 tests/install

test-gateway: setup-dev ## Check the gateway with RocketMQ's Java clients against the installed wheel, and with Canal
	$(PYTEST) --durations=10 tests/brokers/gateway tests/databases/test_gateway.py

test-trino: prepare-slow ## Check the installed wheel with real Trino, MySQL, Canal and RocketMQ
	@scripts/trino.sh
	$(PYTEST) tests/trino

test-benchmarks: setup-dev ## Run each benchmark at a small size
	$(PYTEST) --durations=10 tests/test_benchmarks.py

test-fresh: ## Run `make demo` and `make test` in a new clone, as a new user with only a JRE
	@scripts/fresh_machine.sh

coverage: setup-dev ## Run the short tests with branch coverage; the report is in build/coverage
	$(PYTEST_PARALLEL) -m "$(SHORT)" --cov --cov-report=term:skip-covered --cov-report=html

minio: ## Install MinIO for the S3 tests
	@scripts/minio.sh

databases: setup-dev ## Install MySQL, PostgreSQL, Canal and Debezium for the live runs of change feeds
	@scripts/databases.sh

prepare-slow: setup-dev airflow package minio ## Install or update the servers and tools that slow tests otherwise install on first use
	@scripts/setup_airflow.sh oldest
	@scripts/browser.sh
	@scripts/promtool.sh
	@scripts/databases.sh mysql
	@scripts/test_jars.sh canal tests/databases/canal/pom.xml
	@scripts/test_jars.sh canal-producer tests/databases/canal-producer/pom.xml
	@scripts/test_jars.sh rocketmq tests/brokers/export_store/pom.xml
	@scripts/test_jars.sh hdfs tests/scenarios/pom.xml
	@scripts/test_jars.sh broker tests/brokers/import_store/pom.xml
	@scripts/test_jars.sh cluster4 tests/brokers/remoting/cluster4/pom.xml
	@scripts/test_jars.sh cluster48 tests/brokers/remoting/cluster48/pom.xml
	@scripts/test_jars.sh cluster5 tests/brokers/remoting/cluster5/pom.xml
	@scripts/test_jars.sh kafka benchmarks/peer/kafka/pom.xml
	@scripts/test_jars.sh paimon benchmarks/peer/paimon/pom.xml

soak: setup-dev $(if $(filter calendar combined models sync rounds service,$(ARGS)),,databases) ## Run the soak test; pass options in ARGS
	$(VENV)/python -m tests.soak $(ARGS)

soak-s3: setup-dev ## Run a short soak with the store in MinIO
	$(PYTEST) tests/s3/test_soak.py

release-check: setup-dev ## Check the current commit for a release with every test; repeat it to resume
	@$(VENV)/python scripts/release_check.py

bench: setup ## Run the benchmarks and chart the results (two to four hours)
	@$(VENV)/python benchmarks/bench.py

docs: setup-dev ## Regenerate the reference pages
	$(VENV)/python scripts/generate_docs.py

site: ## Build the documentation site in build/site/html
	@scripts/site.sh

lint: setup-dev ## Check style, formatting and import layers
	$(VENV)/ruff check .
	$(VENV)/ruff format --check .
	$(VENV)/lint-imports --no-cache

types: setup-dev ## Run mypy
	$(VENV)/mypy

audit: ## Check the lock files for known vulnerabilities (needs PyPI)
	@scripts/audit.sh

clean: ## Delete environments, build output and caches in this checkout
	rm -rf .venv .airflow .setup jars build dist *.egg-info src/*.egg-info spark-warehouse metastore_db derby.log
	rm -rf .pytest_cache .mypy_cache .ruff_cache .hypothesis .coverage
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
