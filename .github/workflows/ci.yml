# This workflow has not run yet. It has only been checked with actionlint, so expect to adjust it
# when the repository is first pushed to GitHub.
#
# The checks themselves are steps of .ci/run and scripts/extended, which also run locally.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    # Each Monday, for the `weekly` job and to notice new advisories.
    - cron: "0 6 * * 1"

permissions:
  contents: read

# The event is part of the group, so that a push does not cancel the weekly run.
concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

env:
  # A step that cannot install its tools must fail, because a green job's summary is seldom read.
  FORBID_SKIPS: 1
  # The lints and the instruction counts change with the compiler, so it is updated deliberately.
  RUST_VERSION: 1.100.1

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, windows-2025]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: rustup default "$RUST_VERSION"
      - run: .ci/run tests pipeline model default_features examples

  checks:
    strategy:
      fail-fast: false
      matrix:
        steps:
          - format scripts dependencies clippy features docs public_api
          - unsupported aarch64
          - loom races miri
          - asan tsan
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: rustup default "$RUST_VERSION" && rustup component add clippy rustfmt
      - run: .ci/run ${{ matrix.steps }}

  # This step is too slow for .ci/run, but here it runs in parallel with it.
  extended:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: rustup default "$RUST_VERSION" && rustup component add clippy
      - run: scripts/extended lints

  # These steps take nats-server and Chromium from Debian, and count instructions in its C library.
  debian:
    strategy:
      fail-fast: false
      matrix:
        steps: [browser, jetstream, instructions]
    runs-on: ubuntu-24.04
    container: rust:bookworm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: apt-get update -qq && apt-get install -y -qq python3-venv
      - run: rustup default "$RUST_VERSION"
      - run: .ci/run ${{ matrix.steps }}
      - if: matrix.steps == 'jetstream'
        run: scripts/extended jetstream

  # These steps are too slow for every change.
  weekly:
    if: github.event_name == 'schedule'
    strategy:
      fail-fast: false
      matrix:
        steps: [slow_loom, orderings, races, fuzz]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    env:
      # For each target.
      FUZZ_SECONDS: 1800
    steps:
      - uses: actions/checkout@v5
      - run: rustup default "$RUST_VERSION" && rustup component add clippy
      - run: scripts/extended ${{ matrix.steps }}
      - if: failure() && matrix.steps == 'fuzz'
        uses: actions/upload-artifact@v4
        with:
          name: failing-inputs
          path: fuzz/artifacts

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
