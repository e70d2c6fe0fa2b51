name: Set up the build environment
description: Installs Rust and cargo-nextest, and restores the RocksDB and Cargo caches.
runs:
  using: composite
  steps:
    - uses: dtolnay/rust-toolchain@master
      with:
        toolchain: "1.95"
        components: clippy, rustfmt
    - uses: taiki-e/install-action@v2
      with:
        tool: cargo-nextest
    - uses: actions/cache@v4
      with:
        path: ~/.cache/leveret/rocksdb
        key: rocksdb-${{ runner.arch }}-${{ hashFiles('crates/tools/xtask/scripts/rocksdb.sh') }}-${{ hashFiles('Cargo.lock') }}
        restore-keys: rocksdb-${{ runner.arch }}-${{ hashFiles('crates/tools/xtask/scripts/rocksdb.sh') }}-
    - uses: Swatinem/rust-cache@v2
      with:
        key: ${{ matrix.target }}
        cache-on-failure: true
