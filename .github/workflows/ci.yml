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
      image: python:3.14-trixie
      options: --init
    strategy:
      fail-fast: false
      matrix:
        target:
          - lint types site coverage
          - test-install
          - test-shard SHARD=core
          - test-shard SHARD=1/10
          - test-shard SHARD=2/10
          - test-shard SHARD=3/10
          - test-shard SHARD=4/10
          - test-shard SHARD=5/10
          - test-shard SHARD=6/10
          - test-shard SHARD=7/10
          - test-shard SHARD=8/10
          - test-shard SHARD=9/10
          - test-shard SHARD=10/10
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends openjdk-25-jdk-headless maven
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make ${{ matrix.target }}
