# What bin/setup, bin/demo and bin/test share; sourced, never run.
# shellcheck shell=bash

# The major versions of PostgreSQL that the extension is built for, the newest first.
readonly PG_MAJORS=(18 17 16 15)
readonly RUST_MINIMUM=1.100

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
readonly ROOT
# For the crates that link no PostgreSQL symbol. Cargo locks a target directory, and these are
# built while the extension is.
readonly PLAIN_TARGET="$ROOT/target/plain"
# For programs that are downloaded. The account that runs the servers must be able to enter it.
export SHARDMAN_TOOLS=${SHARDMAN_TOOLS:-$ROOT/target}
readonly BIN_DIR=${SHARDMAN_BIN_DIR:-/usr/local/bin}
# These crates. Tests always name them together: cargo
# rebuilds libraries for another choice of crates, with the features that these want.
readonly PLAIN_CRATES=(--package cluster --package journal --package tls --package raft --package shardmanctl
    --package bench --package regress)
export -n CARGO_TARGET_DIR
unset CARGO_TARGET_DIR

say() { printf '%s: %s\n' "$(basename "$0")" "$*" >&2; }

# die WHAT_IS_MISSING HOW_TO_GET_IT...
die() {
    say "cannot go on: $1"
    shift
    for line in "$@"; do say "  $line"; done
    exit 1
}

# Prints the leading comment of the script that runs.
print_usage() { sed -n '2,/^$/{s/^# \{0,1\}//p}' "$0"; }

# Runs a command as root; says so if that is not possible.
as_root() {
    if [[ $EUID -eq 0 ]]; then
        "$@"
    elif command -v sudo >/dev/null; then
        sudo "$@"
    else
        die "this needs root, and there is no sudo: $*" \
            "run bin/setup once as root, or install sudo"
    fi
}

# Puts cargo on PATH, or ends with a message.
need_cargo() {
    if ! command -v cargo >/dev/null && [[ -x ${CARGO_HOME:-$HOME/.cargo}/bin/cargo ]]; then
        PATH="${CARGO_HOME:-$HOME/.cargo}/bin:$PATH"
    fi
    command -v cargo >/dev/null || die "there is no cargo" \
        "install Rust $RUST_MINIMUM or later with rustup: https://rustup.rs" \
        "then open a new shell, or add ~/.cargo/bin to PATH"
    local version
    version=$(rustc --version | awk '{print $2}')
    if [[ $(printf '%s\n' "$RUST_MINIMUM" "$version" | sort -V | head -n 1) != "$RUST_MINIMUM" ]]; then
        die "rustc is $version, shardman needs $RUST_MINIMUM or later" "run: rustup update stable"
    fi
}

# The version of shardman.
own_version() { sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' "$ROOT/Cargo.toml"; }

# Prints the pg_config to give to pgrx. pgrx refuses a server that was compiled with flags that it does not
# know. conda-forge's have two that only concern the optimiser, and get a script that leaves these out.
pg_config_for_pgrx() {
    local unknown='s/ -f(tree-vectorize|no-merge-constants)\b//g' flags script
    flags=$("$PG_CONFIG" --cflags)
    if [[ $flags == "$(sed -E "$unknown" <<<"$flags")" ]]; then
        printf '%s\n' "$PG_CONFIG"
        return
    fi
    # Cargo makes the bindings again when the script has another name or time.
    script=$SHARDMAN_TOOLS/pg_config-$(sha256sum <<<"$PG_CONFIG $flags" | cut -c 1-16)
    if [[ ! -x $script ]]; then
        mkdir -p "$SHARDMAN_TOOLS"
        printf '#!/usr/bin/env bash\nset -o pipefail\n%q "$@" | sed -E %q\n' "$PG_CONFIG" "$unknown" >"$script"
        chmod +x "$script"
    fi
    printf '%s\n' "$script"
}

# cargo_for_postgres COMMAND ARGUMENT...: cargo on crates that link PostgreSQL's symbols, after need_postgres.
cargo_for_postgres() (
    cd "$ROOT"
    # The library has one name for all versions, so that each would replace that of the other.
    [[ -z ${CARGO_BUILD_BUILD_DIR:-} ]] || CARGO_BUILD_BUILD_DIR+=-pg$PG_MAJOR
    PGRX_PG_CONFIG_PATH=$(pg_config_for_pgrx) cargo "$1" --no-default-features --features "pg$PG_MAJOR" "${@:2}"
)

# major_of PG_CONFIG: 15 of "PostgreSQL 15.20 (Debian …)".
major_of() { "$1" --version | sed -E 's/^PostgreSQL ([0-9]+).*/\1/'; }

# has_server PG_CONFIG MAJOR: whether it belongs to an installed server of this version.
has_server() { [[ -x $1 && $(major_of "$1") == "$2" && -x $("$1" --bindir)/postgres ]]; }

# Where bin/setup puts a PostgreSQL that Debian does not have.
own_postgres() { printf '%s\n' "$SHARDMAN_TOOLS/postgresql-$1"; }

# choose_postgres [MAJOR]: sets PG_MAJOR: that which is asked for, or that of the pg_config
# that is named, or the newest that is installed. With it STAGE, where bin/setup keeps what it
# has built, under the paths where it installs it.
choose_postgres() {
    local asked=${1:-} named=${SHARDMAN_PG_CONFIG:-} found major
    [[ -z $named || -x $named ]] ||
        die "SHARDMAN_PG_CONFIG names $named, which is no program" "correct or unset it"
    # What Debian 12 has.
    PG_MAJOR=15
    if [[ -n $named ]]; then
        PG_MAJOR=$(major_of "$named")
        [[ -z $asked || $asked == "$PG_MAJOR" ]] ||
            die "SHARDMAN_PG_CONFIG names PostgreSQL $PG_MAJOR, and --pg $asked" "leave out one of them"
    elif [[ -n $asked ]]; then
        PG_MAJOR=$asked
    else
        found=$(command -v pg_config || true)
        for major in "${PG_MAJORS[@]}"; do
            if has_server "/usr/lib/postgresql/$major/bin/pg_config" "$major" || has_server "$found" "$major"; then
                PG_MAJOR=$major
                break
            fi
        done
    fi
    [[ " ${PG_MAJORS[*]} " == *" $PG_MAJOR "* ]] ||
        die "shardman is not built for PostgreSQL $PG_MAJOR" "it is for one of: ${PG_MAJORS[*]}"
    STAGE="$ROOT/target/package-$PG_MAJOR"
    STAGED_SHARDMANCTL="$STAGE$BIN_DIR/shardmanctl"
}

# Sets PG_CONFIG to that of the version chosen; fails if it is not installed.
find_postgres() {
    local on_path
    on_path=$(command -v pg_config || true)
    for PG_CONFIG in "${SHARDMAN_PG_CONFIG:-}" "/usr/lib/postgresql/$PG_MAJOR/bin/pg_config" \
        "$(own_postgres "$PG_MAJOR")/bin/pg_config" "$on_path"; do
        if has_server "$PG_CONFIG" "$PG_MAJOR"; then return; fi
    done
    return 1
}

# Sets PG_CONFIG and PG_BINDIR, or ends with a message.
need_postgres() {
    find_postgres || die "there is no PostgreSQL $PG_MAJOR" \
        "run: bin/setup --pg $PG_MAJOR" \
        "or install it with its headers and name its pg_config in SHARDMAN_PG_CONFIG"
    PG_BINDIR=$("$PG_CONFIG" --bindir)
    export SHARDMAN_PG_CONFIG=$PG_CONFIG SHARDMAN_PG_BINDIR=$PG_BINDIR
}
