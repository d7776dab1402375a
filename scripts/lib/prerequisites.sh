# What every build needs, and how to report missing programs. scripts/run and scripts/setup source this file, and set `repository`.
missing=()

has() { type -P "$1" >/dev/null; }
works() { "$@" >/dev/null 2>&1; }

# at_least VERSION COMMAND ...: the command succeeds, and the first version number that it prints is VERSION or higher.
at_least() {
  local text
  text=$("${@:2}" 2>/dev/null) && [[ $text =~ [0-9]+(\.[0-9]+)+|javac\ ([0-9]+) ]] &&
    printf '%s\n' "$1" "${BASH_REMATCH[2]:-${BASH_REMATCH[0]}}" | sort --version-sort --check=quiet
}

# Each need_* function finds its program, or installs it, or adds a line to `missing`.
lacks() { missing+=("$1"); }

need_rust() {
  local version
  version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' "$repository/Cargo.toml")
  at_least "$version" cargo --version || lacks "Rust $version or newer: https://rustup.rs"
}
need_cc() {
  [ -f "$(cc -print-file-name=libc.a 2>/dev/null)" ] || lacks "a C compiler, and the static C library: apt-get install gcc libc6-dev"
}
# glommio's build script calls git, even though the crate has all its sources.
need_git() { has git || [ -n "${GLOMMIO_LIBURING_DIR:-}" ] || lacks "git: apt-get install git"; }

# report_missing SCRIPT: names all missing programs, and fails if there is one.
report_missing() {
  [ ${#missing[@]} -gt 0 ] || return 0
  echo "$1: please install these programs, then start again (the commands are Debian's):" >&2
  printf '  - %s\n' "${missing[@]}" >&2
  return 1
}
