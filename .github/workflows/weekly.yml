# Runs in full what is too slow for every push, and what the release check runs only in part. test-cluster needs
# cgroup v1, which these runners lack.
name: weekly

on:
  schedule:
    - cron: "23 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  fresh:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        debian: ["12", "13"]
    container:
      image: debian:13
      # Mounts, network namespaces and netfilter
      options: --privileged --user root
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git make python3
      - uses: actions/checkout@v4
      # The checkout belongs to the runner's user, and git refuses to clone from other people's folders.
      - run: git config --global --add safe.directory '*'
      - run: make test-fresh FRESH="--system ${{ matrix.debian }}"

  package:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    container:
      image: debian:12
      options: --privileged --user root
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git make python3
      - uses: actions/checkout@v4
      - run: make test-package

  all-tests:
    runs-on: ubuntu-latest
    timeout-minutes: 240
    container:
      image: debian:12
      options: --privileged --user root
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git make python3
      - uses: actions/checkout@v4
      - run: echo "MESHNET_TEST_SEED=$(shuf -i 2-999999999 -n 1)" | tee -a "$GITHUB_ENV"
      - run: make --keep-going test test-slow lab test-long test-load test-leaks fuzz fuzz-scripts SEED="$MESHNET_TEST_SEED"

  systems:
    runs-on: ubuntu-latest
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        targets:
          - test-hosts
          - test-kernels
          - test-run
          - bench bench-datapath bench-lists bench-names bench-record bench-rules bench-seal bench-watch bench-proxy
    container:
      image: debian:12
      options: --privileged --user root
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git make python3
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade test and the benchmarks build earlier releases
      - run: git config --global --add safe.directory '*'
      - run: make --keep-going ${{ matrix.targets }}

  containers:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    container:
      image: debian:12
      options: --privileged --user root
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends bzip2 ca-certificates curl git make python3
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: make test-containers
