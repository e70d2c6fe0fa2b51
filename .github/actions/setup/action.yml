name: Set up the build environment
description: Installs Rust and Node.js, and restores the RocksDB and Cargo caches. `make` installs the other tools.
runs:
  using: composite
  steps:
    - run: rustup toolchain install 1.100 --profile minimal --component clippy,rustfmt && rustup default 1.100
      shell: bash
    - uses: actions/setup-node@49933ea5288caeca8642d1e84afbd3f7d6820020 # v4.4.0
      with:
        node-version: 26
    - uses: actions/cache@0057852bfaa89a56745cba8c7296529d2fc39830 # v4.3.0
      with:
        path: ~/.cache/leveret/rocksdb
        key: rocksdb-${{ runner.arch }}-${{ hashFiles('scripts/rocksdb.sh') }}-${{ hashFiles('Cargo.lock') }}
        restore-keys: rocksdb-${{ runner.arch }}-${{ hashFiles('scripts/rocksdb.sh') }}-
    - uses: Swatinem/rust-cache@779680da715d629ac1d338a641029a2f4372abb5 # v2.8.2
      with:
        key: ${{ matrix.target }}
        cache-on-failure: true
