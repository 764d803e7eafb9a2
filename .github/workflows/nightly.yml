name: Nightly

on:
  schedule:
    - cron: 17 1 * * *
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          # The API is compared with that of the last release.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: ./.github/actions/rust
      - name: Install the minimum Rust version
        run: rustup toolchain install --profile minimal "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
      - run: rustup target add aarch64-apple-darwin x86_64-pc-windows-msvc
      - run: cargo xtask test --full

  coverage:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: ./.github/actions/rust
      - run: rustup component add llvm-tools
      - run: cargo install --locked cargo-llvm-cov
      - run: cargo xtask native
      # A server that a test kills may leave a damaged profile, which is skipped only with `--failure-mode all`.
      - name: Run the tests of the store, the watch engine, the client, the log and the server
        run: >
          cargo llvm-cov --locked --html --failure-mode all --package stentor-mvcc --package stentor-state
          --package stentor-watch --package stentor-client --package stentor-raft --package stentor-server
      - run: cargo llvm-cov report --failure-mode all --summary-only | sed 's/^/    /' >>"$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@v6
        with:
          name: coverage
          path: target/llvm-cov/html
          if-no-files-found: error

  mutation:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: ./.github/actions/rust
      - run: cargo install --locked cargo-mutants cargo-nextest
      # The periods overlap, since scheduled runs can start late.
      - name: Find the changes of the last day
        run: git diff "$(git rev-list --first-parent --max-count=1 --before='30 hours ago' HEAD)" HEAD >"$RUNNER_TEMP/changes.diff"
      - run: cargo xtask mutate -- --in-place --in-diff "$RUNNER_TEMP/changes.diff"

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: micromamba create --yes --prefix "$RUNNER_TEMP/tools" --channel conda-forge cargo-deny
      - run: PATH="$RUNNER_TEMP/tools/bin:$PATH" cargo deny --locked check advisories

  artifacts:
    uses: ./.github/workflows/artifacts.yml
