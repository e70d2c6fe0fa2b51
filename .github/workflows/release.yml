name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

env:
  # Before a release, pin each image to the current digest of its index for all architectures.
  BUILD_IMAGE: rust:1.100-bookworm
  NODE_IMAGE: node:26-bookworm-slim
  BASE_IMAGE: debian:bookworm-slim@sha256:99c0b25c46d0214d5a2091092e7908907dcaecd6a962cde0ac700acee222b6f3

jobs:
  checks:
    uses: ./.github/workflows/ci.yml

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
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
      - name: Check that the tag matches the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "the tag is $GITHUB_REF_NAME, but Cargo.toml has the version $version" >&2
            exit 1
          fi
          echo "VERSION=$version" >>"$GITHUB_ENV"
      - name: Build and test the image
        run: make package-test SUITE=docker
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
          # The binaries do not name their libraries, so the lock files are added to the image's files.
          mkdir components
          docker export "$(docker create leveret:latest)" | tar -x -C components --exclude 'dev/*'
          cp Cargo.lock crates/admin/management/console/package-lock.json components
      - name: List the components
        uses: anchore/sbom-action@e22c389904149dbc22b58101806040fa8d37a610 # v0.24.0
        with:
          path: components
          format: cyclonedx-json
          output-file: dist/leveret-${{ env.VERSION }}-${{ matrix.arch }}.cdx.json
          upload-artifact: false
          upload-release-assets: false
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: dist-${{ matrix.arch }}
          path: dist
          if-no-files-found: error

  publish:
    needs: [checks, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      attestations: write
      contents: write
      id-token: write
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          pattern: dist-*
          merge-multiple: true
      - name: Sign the provenance
        uses: actions/attest-build-provenance@977bb373ede98d70efdf65b84cb5f73e068dcc2a # v3
        with:
          subject-path: leveret*
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum leveret* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Leveret ${GITHUB_REF_NAME#v}" \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)." \
            leveret* SHA256SUMS
