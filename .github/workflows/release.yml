name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # A binary that is linked on a newer system may need a newer C library.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
      - name: Check the tag against the version and the changelog
        run: |
          grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -F "## [${GITHUB_REF_NAME#v}]" CHANGELOG.md
      - name: Install the packaging tools
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends iptables lintian nftables
          git config --global --add safe.directory "$PWD"
      - run: scripts/release --out files
        env:
          DEBEMAIL: ${{ vars.MAINTAINER_EMAIL }}
      - run: lintian --fail-on error,warning files/*.deb
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: files
          if-no-files-found: error

  # Installs the files on the oldest supported Ubuntu.
  install:
    needs: build
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-22.04 }
          - { arch: arm64, runner: ubuntu-22.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: ${{ matrix.arch }}
      - name: Install, start and remove the tarball and the package
        run: |
          for file in peer-*.tar.gz peer_*.deb; do
            sudo sh install.sh "$file"
            sudo systemctl start peer
            timeout 60 sh -c 'until sudo peer node ls | grep -w Ready; do sleep 1; done'
            sudo sh install.sh --uninstall --purge
          done
      - name: Run the image
        run: |
          docker load --input peer-*.image.tar
          docker run --rm "peer:${GITHUB_REF_NAME#v}" --version

  publish:
    needs: install
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: artifacts
      - name: Merge the architectures
        run: |
          mkdir files
          cp artifacts/*/peer* artifacts/amd64/install.sh files
          cat artifacts/*/SHA256SUMS | sort -u >files/SHA256SUMS
          (cd files && sha256sum --check --strict SHA256SUMS)
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          awk -v version="[$version]" '/^## / { selected = $2 == version; next } selected' CHANGELOG.md >notes.md
          options=(--draft --verify-tag --title "peer $version" --notes-file notes.md)
          [[ $version != *-* ]] || options+=(--prerelease)
          gh release create "$GITHUB_REF_NAME" "${options[@]}" files/*
