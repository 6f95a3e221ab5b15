# shellcheck shell=bash
# shellcheck disable=SC2154 # scripts/steps.sh sets `scratch`.
# The tools that check the unsafe code, for .ci/run and scripts/extended.
# Source scripts/steps.sh first.

# An installed `nightly` can be older than the Rust that the library needs, so this names a date.
nightly="nightly-2026-11-11"

# The tests of traces use no unsafe code, and their dependencies would slow down each build.
local_tests=(--package ringlog-tests --no-default-features --features local)

# Usage: require_miri [CARGO_ARGUMENT...]
require_miri() {
    require_toolchain "$nightly" miri rust-src
    install_or_skip "Miri's standard library" cargo "+$nightly" miri setup "$@"
}

# Usage: miri CARGO_ARGUMENT...
# Runs tests of the ringlog-tests package under Miri, with any flags in `extra_miri_flags`. Call
# `require_miri` first.
miri() {
    # The timer thread and arc-swap's thread-local state outlive a test, which Miri would report as
    # leaks. AddressSanitizer checks for leaks instead.
    MIRIFLAGS="-Zmiri-ignore-leaks -Zmiri-disable-isolation ${extra_miri_flags:-}" \
        RINGLOG_STRESS=2 RUST_BACKTRACE=0 \
        with_timeout 1800 cargo "+$nightly" miri test --locked "${local_tests[@]}" "$@"
}

# Usage: miri_on TARGET
# Runs tests/miri.rs for that target, whose processor and system can differ from the host's.
miri_on() {
    require_miri --target "$1"

    # Miri uses one core, so the tests with threads run beside the others.
    local status=0
    run_tests threads:: miri --target "$1" --test miri -- >"$scratch/miri" 2>&1 &
    miri --target "$1" --test miri -- --skip threads:: --skip epochs:: || status=$?

    # crossbeam-epoch itself violates Stacked Borrows, which all other tests obey.
    extra_miri_flags=-Zmiri-tree-borrows \
        run_tests epochs:: miri --target "$1" --test miri -- || status=$?

    wait $! || status=$?
    cat "$scratch/miri"
    return $status
}

# Usage: sanitize address|thread CARGO_ARGUMENT...
# Runs tests of the ringlog-tests package under a sanitizer. The caller selects its features. The
# stable toolchain ships the sanitizers' runtimes, and RUSTC_BOOTSTRAP unlocks the flags that enable
# them. For `thread`, call `require_rust_source` first.
sanitize() {
    local sanitizer=$1 options=(--target x86_64-unknown-linux-gnu)
    shift
    require_linux_x86_64

    # Unless the standard library is instrumented too, its locks look like data races.
    if [ "$sanitizer" = thread ]; then
        options+=(-Zbuild-std)
    fi

    RUSTC_BOOTSTRAP=1 RUSTFLAGS=-Zsanitizer=$sanitizer TSAN_OPTIONS=halt_on_error=1 \
        with_timeout 7200 cargo test --locked --package ringlog-tests --no-default-features \
        "${options[@]}" --target-dir target/sanitizers "$@"
}

# Adds the source of the standard library to the default toolchain, from rustup or conda-forge.
require_rust_source() {
    local source version
    source=$(rustc --print sysroot)/lib/rustlib/src
    if [ -d "$source/rust/library" ] || with_timeout 300 rustup component add rust-src; then
        return
    fi

    version=$(rustc --version | cut -d ' ' -f 2)
    install_or_skip "the source of the standard library" micromamba create --yes --quiet \
        --prefix "$scratch/rust-src" --channel conda-forge "rust-src=$version"
    mkdir -p "$source"
    cp -R "$scratch/rust-src/lib/rustlib/src/rust" "$source"
}

require_cargo_fuzz() {
    command -v c++ >/dev/null || skip "libFuzzer needs a C++ compiler"
    command -v cargo-fuzz >/dev/null || install_or_skip cargo-fuzz cargo install cargo-fuzz --locked
    install_or_skip "the fuzzer's dependencies" cargo fetch --manifest-path fuzz/Cargo.toml
}

# Usage: fuzz TARGET SECONDS [CARGO_FUZZ_OPTION...]
fuzz() {
    require_cargo_fuzz

    local options=(-max_total_time="$2" -len_control=0 -timeout=60)
    [ ! -f "fuzz/$1.dict" ] || options+=(-dict="fuzz/$1.dict")

    # libFuzzer reads both directories, and writes only to the first, which Git ignores.
    mkdir -p "fuzz/corpus/$1"
    cargo fuzz run --sanitizer none --codegen-units 16 "${@:3}" \
        "$1" "fuzz/corpus/$1" "fuzz/seeds/$1" -- \
        "${options[@]}" -verbosity=0 -print_funcs=0 -print_final_stats=1
}
