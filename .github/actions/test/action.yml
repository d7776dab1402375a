name: scripts/test
description: Prepares an Ubuntu runner, runs scripts/test as root, and keeps the logs of a failure.
inputs:
  arguments:
    description: The arguments of scripts/test, separated by spaces.
    default: basic full
runs:
  using: composite
  steps:
    - name: Install the Rust that Cargo.toml names
      shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt --no-self-update
        rustup default "$version"
    # scripts/setup would ask for Debian 12's versions of these. The runner has runc and Chrome already.
    # The pattern matches nothing in releases whose promtool is a part of prometheus.
    - name: Install Ubuntu's packages
      shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install --yes --no-install-recommends prometheus '?exact-name(promtool)' protobuf-compiler spin
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
        post-cleanup: none
    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: test
        # Only these tiers build everything.
        save-if: ${{ github.ref == 'refs/heads/main' && inputs.arguments == 'basic full' }}
    # The tests of disk faults and containers are skipped for other users.
    - name: Run scripts/test as root
      shell: bash
      env:
        ARGUMENTS: ${{ inputs.arguments }}
        CARGO_INCREMENTAL: "0"
        CHROMIUM: google-chrome
      run: |
        read -ra arguments <<<"$ARGUMENTS"
        sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/test "${arguments[@]}"
    - name: Give root's files back, for the cache and the upload
      if: always()
      shell: bash
      run: sudo find . ~/.cargo -xdev -user root -exec chown --no-dereference "$USER" {} +
    - uses: actions/upload-artifact@v6
      if: failure() || cancelled()
      with:
        name: logs ${{ inputs.arguments }} ${{ github.run_attempt }}
        path: target/test-logs/
        retention-days: 14
