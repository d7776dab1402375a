name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

concurrency: release-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/test

  # The code of dependencies runs here, so this job can publish nothing. It uses no cache.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          [ "$GITHUB_REF_NAME" = "v$version" ] || { echo "The tag is $GITHUB_REF_NAME, but Cargo.toml has $version" >&2; exit 1; }
      - name: Install the Rust that Cargo.toml names
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component llvm-tools --no-self-update
          rustup default "$version"
      # The LGPL asks for the source of a library that is linked statically. Ubuntu's mirrors have only that of the latest update.
      - name: Update glibc, and fetch its source
        working-directory: ${{ runner.temp }}
        run: |
          sudo sed -i 's/^Types: deb$/Types: deb deb-src/' /etc/apt/sources.list.d/ubuntu.sources
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends libc6-dev
          mkdir glibc-source
          cd glibc-source
          apt-get source --download-only "glibc=$(dpkg-query --show --showformat '${source:Version}' libc6-dev:amd64)"
      - name: Build the files
        run: |
          variables=$(scripts/setup release)
          eval "$variables"
          scripts/release "ghcr.io/${GITHUB_REPOSITORY_OWNER,,}"
      - name: Collect the files
        run: |
          mkdir target/publish
          mv "target/release-${GITHUB_REF_NAME#v}" target/publish/files
          cd target/publish/files
          tar -cf glibc-source.tar -C "$RUNNER_TEMP" glibc-source
          sha256sum glibc-source.tar >>SHA256SUMS
      - name: Build the images
        run: |
          mkdir -p target/container/image
          tar -xpf "target/publish/files/vela-${GITHUB_REF_NAME#v}-rootfs.tar.gz" -C target/container/image
          label=org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY
          docker build --label "$label" -f deploy/container/Dockerfile --build-context build=target/container -t vela deploy/container
          docker build --label "$label" -t vela-functions deploy/functions
          docker run --rm vela --version
          docker save --output target/publish/images.tar vela vela-functions
      - uses: actions/upload-artifact@v6
        with:
          name: release
          path: target/publish/
          if-no-files-found: error
          overwrite: true
          retention-days: 14

  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: release
      # The release comes last, so that all that it names exists.
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v} registry=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}
          (cd files && sha256sum --check SHA256SUMS)
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker load --input images.tar
          for image in vela vela-functions; do
            docker tag "$image" "$registry/$image:$version"
            docker push "$registry/$image:$version"
          done
          helm push "files/vela-$version.tgz" "oci://$registry/charts"
          tree=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME
          gh release create "$GITHUB_REF_NAME" files/* --repo "$GITHUB_REPOSITORY" --verify-tag --title "Vela $version" --notes-file - <<END
          Read the [changelog]($tree/CHANGELOG.md) and [Upgrading]($tree/docs/upgrading.md).

          - Images: \`$registry/vela:$version\`, \`$registry/vela-functions:$version\`
          - Chart: \`helm install vela oci://$registry/charts/vela --version $version\`
          END
