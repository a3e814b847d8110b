# On a version tag, builds the wheel, the chart, and for both architectures the executable, the Debian package, the
# plugin and the image. If the tests pass, it attaches them to a draft release. Nothing is pushed to a registry.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: debian:12
      options: --privileged --user root
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends bzip2 ca-certificates curl git make python3
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # benchmarks compare with earlier releases
      - run: git config --global --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # Another attempt continues where the last one ended.
      - uses: actions/cache/restore@v4
        with:
          path: build/release-check
          key: release-check-${{ github.sha }}-
          restore-keys: release-check-${{ github.sha }}-
      # The three cluster targets need cgroup v1, which these runners lack, and test-partners needs its programs.
      - run: make release-check RELEASE='--skip test-cluster test-networks test-istio test-partners' >>"$GITHUB_STEP_SUMMARY"
        timeout-minutes: 225
      - uses: actions/cache/save@v4
        if: always()
        with:
          path: build/release-check
          key: release-check-${{ github.sha }}-${{ github.run_id }}-${{ github.run_attempt }}
      - run: tar -czf release-check.tar.gz -C build release-check
        if: always()
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: release-check
          path: release-check.tar.gz
          overwrite: true

  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - name: Build the wheel and the chart
        run: |
          python3 -m venv .venv
          .venv/bin/pip wheel --no-deps --wheel-dir dist .
          helm package scripts/chart --destination dist
      - name: Check that the tag is the version
        run: ls "dist/meshnet_intercept-${GITHUB_REF_NAME#v}-py3-none-any.whl" "dist/meshnet-cni-${GITHUB_REF_NAME#v}.tgz"
      - uses: actions/upload-artifact@v4
        with:
          name: wheel
          path: dist/
          if-no-files-found: error

  image:
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends podman
      - run: sudo bash scripts/pack/release.sh "${GITHUB_REF_NAME#v}" dist
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: dist/
          if-no-files-found: error

  package:
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    container:
      # The older the bundled glibc is, the more systems can use their own instead.
      image: debian:12
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git make python3
      - uses: actions/checkout@v4
      - run: make binary deb
      - name: Check the version, and name the executable
        env:
          ARCHITECTURE: ${{ matrix.architecture }}
        run: |
          version=${GITHUB_REF_NAME#v}
          test "$(dist/meshnet --version)" = "meshnet, version $version"
          mkdir release
          cp "dist/meshnet_${version}_$ARCHITECTURE.deb" release/
          cp dist/meshnet "release/meshnet-$version-linux-$ARCHITECTURE"
      - name: Install the package, and compile a spec with it
        run: |
          apt-get install --yes --no-install-recommends ./release/*.deb
          meshnet compile docs/examples/one-user.yaml
      - uses: actions/upload-artifact@v4
        with:
          name: package-${{ matrix.architecture }}
          path: release/
          if-no-files-found: error

  draft:
    needs: [check, wheel, image, package]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - name: Create a draft release
        working-directory: dist
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum -- * >../SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." -- * ../SHA256SUMS
