name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      MAMBA_ROOT_PREFIX: /tmp/micromamba
    # The test set-up installs Debian packages as root.
    container:
      image: python:3.11-bookworm
      options: --init
    strategy:
      fail-fast: false
      matrix:
        target:
          - lint types site test
          - test-install
          - test-shard SHARD=core
          - test-shard SHARD=1/24
          - test-shard SHARD=2/24
          - test-shard SHARD=3/24
          - test-shard SHARD=4/24
          - test-shard SHARD=5/24
          - test-shard SHARD=6/24
          - test-shard SHARD=7/24
          - test-shard SHARD=8/24
          - test-shard SHARD=9/24
          - test-shard SHARD=10/24
          - test-shard SHARD=11/24
          - test-shard SHARD=12/24
          - test-shard SHARD=13/24
          - test-shard SHARD=14/24
          - test-shard SHARD=15/24
          - test-shard SHARD=16/24
          - test-shard SHARD=17/24
          - test-shard SHARD=18/24
          - test-shard SHARD=19/24
          - test-shard SHARD=20/24
          - test-shard SHARD=21/24
          - test-shard SHARD=22/24
          - test-shard SHARD=23/24
          - test-shard SHARD=24/24
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends openjdk-17-jdk-headless maven
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make ${{ matrix.target }}
