name: Install Rust
description: Installs the version of Rust that all workflows use
runs:
  using: composite
  steps:
    # A new version brings new lints, and often a new format of rustdoc's JSON, so it must not arrive by itself.
    # Raise it together with FORMAT in xtask/src/api/rustdoc.rs.
    - run: |
        version=1.100.1
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
        rustup default "$version"
      shell: bash
