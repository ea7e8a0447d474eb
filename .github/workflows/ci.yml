name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      # .ci/run installs Debian's packages. The tests need root, namespaces, and a parent for orphans.
      image: python:3.15-bookworm
      options: --privileged --init --shm-size=4g
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    steps:
      - name: Free disk space for several builds of PyTorch
        run: find /unused -mindepth 2 -delete
      - uses: actions/checkout@v5
      - name: Let root use the runner's clone
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install MinIO for both checks, and headers for torch.compile
        run: |
          micromamba create -y -q -p /opt/minio -c conda-forge minio-server
          ln -s /opt/minio/bin/minio /usr/local/bin/
          apt-get update -qq && apt-get install -y -qq python3-dev
      - run: .ci/run
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: make release-check
