name: Night

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  parts:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: |
          parts=$(scripts/test --parts)
          echo "parts=$(jq --compact-output . <<<"$parts")" >>"$GITHUB_OUTPUT"

  long:
    needs: parts
    runs-on: ubuntu-24.04
    timeout-minutes: 140
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.parts) }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/test
        with:
          arguments: long ${{ matrix.part }}

  # A release must not be the first to find a broken Dockerfile.
  images:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: |
          docker build -f deploy/container/Dockerfile -t vela .
          docker run --rm vela --version
          docker build -f deploy/standalone/Dockerfile -t vela-standalone .
          docker build -t vela-functions deploy/functions

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/test
        with:
          arguments: advisories
