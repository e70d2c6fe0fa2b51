name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v5
      - name: Check that the tag matches the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "the tag is $GITHUB_REF_NAME, but Cargo.toml has the version $version" >&2
            exit 1
          fi
          echo "VERSION=$version" >>"$GITHUB_ENV"
      - name: Build and test the image
        run: make docker-test
      # All files get the binaries of the image. These are built on Debian 12, whose C library is
      # older than that of the runner.
      - name: Package the binaries
        run: |
          mkdir dist
          make image STAGE=compile
          docker run --rm --volume "$PWD/dist:/target/debian" leveret:compile make deb LEVERET_BIN_DIR=/out
          docker run --rm --volume "$PWD/LICENSE:/out/LICENSE" leveret:compile \
            tar -cz -C /out leveret leveretctl leveret-perf LICENSE >"dist/leveret-$VERSION-linux-$ARCH.tar.gz"
          docker tag leveret:latest "leveret:$VERSION"
          docker save "leveret:$VERSION" | gzip >"dist/leveret-$VERSION-image-$ARCH.tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.arch }}
          path: dist
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          merge-multiple: true
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum leveret* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Leveret ${GITHUB_REF_NAME#v}" \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)." \
            leveret* SHA256SUMS
