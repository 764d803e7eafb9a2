name: Set up
description: Installs what .ci/run needs besides Rust
runs:
  using: composite
  steps:
    - uses: actions/setup-go@v6
      with:
        go-version: stable
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - uses: actions/setup-python@v6
      with:
        python-version: "3.15"
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
