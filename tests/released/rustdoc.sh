# For the scripts beside this file, which source it at the root of the repository.
here=$PWD/tests/released work=$PWD/target/released
stable=$(python3 -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)["workspace"]["metadata"]["api"]["stable"])' <Cargo.toml)
# Rustdoc's JSON is an unstable feature. All commits share the compiled dependencies.
export RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=$work/build

# describe FOLDER [FLAG ...]: unpacks the archive on standard input to $work/source, and writes rustdoc's JSON of its stable crates
# to $work/FOLDER.
describe() {
  local crate packages=() output=$work/${1:?}
  rm -rf "$output" "$work/source" "$work"/build/*/doc
  mkdir -p "$output" "$work/source"
  # With new times, or Cargo would take what it has built for another commit.
  tar -x --touch -C "$work/source"
  for crate in $stable; do [ ! -d "$work/source/$crate" ] || packages+=(-p "vela-$crate"); done
  RUSTDOCFLAGS="-Z unstable-options --output-format json --cap-lints allow ${*:2}" \
    env --chdir "$work/source" cargo doc --locked --lib --no-deps "${packages[@]}"
  mv "$work"/build/*/doc/*.json "$output"
}
