name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.100.1"

jobs:
  test:
    uses: ./.github/workflows/test.yml
    with:
      tier: release

  build:
    needs: test
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    env:
      # The files are tested on Debian 12, which is older than the runner.
      METCD_SUITE: bookworm
    steps:
      - uses: actions/checkout@v7
        with:
          # The Debian package is upgraded from the previous release.
          fetch-depth: 0
      - name: The tag is the version of the crate
        run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component llvm-tools
      - run: sudo apt-get update && sudo apt-get install -y buildah debian-archive-keyring debootstrap nghttp2-client
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: scripts/package-test --prepare
      # The program needs the library versions of its build system, here the versions of RHEL 9.
      # The first build only records a profile. Both need the same features, because the names in the profile depend on them.
      - name: Compile the program of all files, with profile-guided optimization
        run: |
          host=$(rustc --print host-tuple)
          mkdir -p "$RUNNER_TEMP/build/bin"
          compile() {
            docker run --rm -v "$PWD:/src:ro" -v "$(rustc --print sysroot):/rust:ro" -v "$RUNNER_TEMP/build:/build" -w /src \
              -e "RUSTFLAGS=$1" -e "CARGO_BUILD_TARGET=$host" almalinux:9 sh -ec '
              dnf install -y gcc-c++ clang-devel make
              PATH=/rust/bin:$PATH cargo build --locked --profile dist --features rocksdb --bin metcd --target-dir /build/target'
            cp "$RUNNER_TEMP/build/target/$host/dist/metcd" "$RUNNER_TEMP/build/bin/"
            sudo rm -r "$RUNNER_TEMP/build/target"
          }
          compile -Cprofile-generate
          timeout 15m scripts/package.d/train "$RUNNER_TEMP/build/bin/metcd" "$RUNNER_TEMP/build/metcd.profdata"
          compile -Cprofile-use=/build/metcd.profdata
      - run: scripts/package --program "$RUNNER_TEMP/build/bin/metcd" --glibc 2.34 --images --output release
      - name: Compile the previous release for the upgrade of the package
        run: |
          mkdir "$RUNNER_TEMP/previous"
          git archive "$(sed -n 's/^previous_release=//p' scripts/lib.sh)" | tar -xC "$RUNNER_TEMP/previous"
          # scripts/package-test packages that release without a network.
          cargo fetch --locked --manifest-path "$RUNNER_TEMP/previous/Cargo.toml"
          docker run --rm -v "$RUNNER_TEMP/previous:/src" -v "$(rustc --print sysroot):/rust:ro" -w /src almalinux:9 sh -ec '
            dnf install -y gcc-c++ make
            PATH=/rust/bin:$PATH cargo build --locked --bin metcd'
          echo "METCD_OLD=$RUNNER_TEMP/previous/target/debug/metcd" >>"$GITHUB_ENV"
      - name: Install and start each file
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/package-test release
      - name: Start the Compose file and etcdutl with Docker
        env:
          COMPOSE_FILE: packaging/compose.yaml
          METCD_ENDPOINTS: localhost:3379,localhost:4379,localhost:5379
        run: |
          docker run --rm "metcd-etcd:${GITHUB_REF_NAME#v}" etcdutl version
          docker tag "metcd:${GITHUB_REF_NAME#v}" metcd
          docker compose up --detach --wait --no-build
          PATH=$RUNNER_TEMP/build/bin:$PATH
          metcd --timeout 60s put hello world
          metcd status
          docker compose kill metcd1
          test "$(metcd --timeout 60s get hello)" = world
          docker compose down --volumes
      - name: Only one job uploads the pure Python package
        if: runner.arch != 'X64'
        run: rm release/*-any.whl
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ runner.arch }}
          if-no-files-found: error
          path: release

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with:
          path: release
          merge-multiple: true
      - name: The tested images, for both architectures
        run: |
          version=${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for suffix in "" -etcd; do
            image=ghcr.io/${GITHUB_REPOSITORY,,}$suffix
            for pair in x86_64:amd64 aarch64:arm64; do
              docker load --input "release/metcd$suffix-$version-image-${pair%:*}.tar"
              docker tag "metcd$suffix:$version" "$image:$version-${pair#*:}"
              docker push "$image:$version-${pair#*:}"
            done
            tags=(--tag "$image:$version")
            # A version with a hyphen is a prerelease.
            [[ $version == *-* ]] || tags+=(--tag "$image:latest")
            docker buildx imagetools create "${tags[@]}" "$image:$version-amd64" "$image:$version-arm64"
          done
          gzip release/*-image-*.tar
      - name: Chart with the published image
        run: |
          sed -i "s|^  repository: metcd$|  repository: ghcr.io/${GITHUB_REPOSITORY,,}|" packaging/helm/values.yaml
          grep -q '^  repository: ghcr.io/' packaging/helm/values.yaml
          helm package packaging/helm --destination release
      - run: sha256sum -- * >../SHA256SUMS && mv ../SHA256SUMS .
        working-directory: release
      - name: Release with its section of the changelog
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { is_own = $2 == version; next } is_own' CHANGELOG.md >notes.md
          flags=(--verify-tag --notes-file notes.md)
          [[ $GITHUB_REF_NAME != *-* ]] || flags+=(--prerelease)
          gh release create "$GITHUB_REF_NAME" "${flags[@]}" release/*
