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
          - lint types site coverage
          - test-install
          - test-shard SHARD=core
          - test-shard SHARD=1/36
          - test-shard SHARD=2/36
          - test-shard SHARD=3/36
          - test-shard SHARD=4/36
          - test-shard SHARD=5/36
          - test-shard SHARD=6/36
          - test-shard SHARD=7/36
          - test-shard SHARD=8/36
          - test-shard SHARD=9/36
          - test-shard SHARD=10/36
          - test-shard SHARD=11/36
          - test-shard SHARD=12/36
          - test-shard SHARD=13/36
          - test-shard SHARD=14/36
          - test-shard SHARD=15/36
          - test-shard SHARD=16/36
          - test-shard SHARD=17/36
          - test-shard SHARD=18/36
          - test-shard SHARD=19/36
          - test-shard SHARD=20/36
          - test-shard SHARD=21/36
          - test-shard SHARD=22/36
          - test-shard SHARD=23/36
          - test-shard SHARD=24/36
          - test-shard SHARD=25/36
          - test-shard SHARD=26/36
          - test-shard SHARD=27/36
          - test-shard SHARD=28/36
          - test-shard SHARD=29/36
          - test-shard SHARD=30/36
          - test-shard SHARD=31/36
          - test-shard SHARD=32/36
          - test-shard SHARD=33/36
          - test-shard SHARD=34/36
          - test-shard SHARD=35/36
          - test-shard SHARD=36/36
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends openjdk-17-jdk-headless maven
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make ${{ matrix.target }}
