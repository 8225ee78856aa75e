# A tag such as v1.2.3 makes the release: see "A release" in CONTRIBUTING.md. All names come from the repository.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"
  PLACE: ghcr.io/${{ github.repository }}

jobs:
  tests:
    uses: ./.github/workflows/tests.yml

  nightly:
    uses: ./.github/workflows/nightly.yml

  # The libraries of the binary are built without the right to publish.
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v7
        with:
          # The binary names the last commit that changes the product.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/runner
      - uses: ./.github/actions/toolchains
      - run: cargo xtask publish --to "$PLACE" --tag "$GITHUB_REF_NAME" tag
      - run: sudo apt-get update && sudo apt-get install -y gcc-aarch64-linux-gnu qemu-user
      - run: cargo xtask release commit packages
      - run: .github/as-root cargo xtask release smoke
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          if-no-files-found: error
          path: |
            target/dist/etcd-v*
            target/dist/*.deb
            target/dist/*.debug
            target/dist/NOTES.md
            target/dist/SHA256SUMS

  publish:
    needs: [tests, nightly, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
      packages: write
      id-token: write
      attestations: write
      artifact-metadata: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/runner
      - uses: ./.github/actions/toolchains
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/download-artifact@v8
        with:
          name: packages
          path: target/dist
      - uses: docker/login-action@v4
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - run: cargo xtask publish --to "$PLACE" --tag "$GITHUB_REF_NAME" image chart
      - run: .github/as-root cargo xtask publish --to "$PLACE" --tag "$GITHUB_REF_NAME" pull
      - id: image
        run: sed -E 's/^(.*):[^:]*@(.*)$/name=\1\ndigest=\2/' target/dist/IMAGE >>"$GITHUB_OUTPUT"
      - name: Provenance of the image
        uses: actions/attest@v4
        with:
          subject-name: ${{ steps.image.outputs.name }}
          subject-digest: ${{ steps.image.outputs.digest }}
          push-to-registry: true
      - name: Provenance of the files, with the chart and the SBOMs
        uses: actions/attest@v4
        with:
          subject-checksums: target/dist/SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --title "Kelson ${GITHUB_REF_NAME#v}" --notes-file target/dist/NOTES.md target/dist/*
        env:
          GH_TOKEN: ${{ github.token }}
