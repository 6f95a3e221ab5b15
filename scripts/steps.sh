# shellcheck shell=bash
# The step runner and the checks that .ci/run and scripts/extended share. A step is a function named
# step_NAME. It runs in a subshell in the repository's root, and stops at its first failing command.

cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
export CARGO_INCREMENTAL=0 CARGO_NET_RETRY=5 CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-never}
unset RUSTFLAGS RUSTDOCFLAGS CARGO_TARGET_DIR

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# Runs the named steps, also after one has failed, and prints a summary. It fails if a step failed.
run_steps() {
    local step status result failed=0 skipped=0 TIMEFORMAT='%0R %0U %0S' wall user system
    for step in "$@"; do
        if ! declare -F "step_$step" >/dev/null; then
            echo "unknown step: $step" >&2
            return 2
        fi
    done
    for step in "$@"; do
        echo "==== $step (at $SECONDS s)"
        rm -f "$scratch/skipped" "$scratch/note"
        # Testing the status with `if` or `||` would disable `set -e` inside the step.
        set +e
        { time { (set -e; "step_$step") 2>&3; }; } 3>&2 2>"$scratch/time"
        status=$?
        set -e
        if [ "$status" -ne 0 ]; then
            result="FAILED with status $status" failed=$((failed + 1))
        elif [ -e "$scratch/skipped" ]; then
            result="SKIPPED: $(cat "$scratch/skipped")" skipped=$((skipped + 1))
        elif [ -e "$scratch/note" ]; then
            result="passed, but $(cat "$scratch/note")"
        else
            result=passed
        fi
        [ "$result" = passed ] || echo "!!!! $step $result"
        read -r wall user system < <(tail -n 1 "$scratch/time")
        printf '%-16s %5d s %5d s CPU  %s\n' "$step" "$wall" $((user + system)) "$result" \
            >>"$scratch/summary"
    done
    echo "==== summary after $SECONDS s"
    cat "$scratch/summary"
    if [ "$failed" -gt 0 ]; then
        echo "!!!! FAILED: $failed of $# steps failed, and $skipped did not run"
        return 1
    elif [ "$skipped" -gt 0 ]; then
        echo "!!!! INCOMPLETE: $skipped of $# steps did not run; the others passed"
    else
        echo "==== all steps passed"
    fi
}

# Ends the current step and reports it as skipped, with the arguments as the reason. If FORBID_SKIPS
# is set, the step fails instead.
skip() {
    if [ -n "${FORBID_SKIPS:-}" ]; then
        echo "$*" >&2
        exit 1
    fi
    echo "$*" >"$scratch/skipped"
    exit 0
}

# Adds a reservation to the current step's line in the summary.
note() { echo "$*" >"$scratch/note"; }

# Usage: install_or_skip DESCRIPTION COMMAND...
# Runs a command that installs a tool, and skips the current step if the command fails twice.
install_or_skip() {
    local description=$1
    shift
    with_timeout 300 "$@" || with_timeout 300 "$@" || skip "could not install $description"
}

# Usage: with_timeout SECONDS COMMAND...
# The limit applies only on systems that have the `timeout` command.
with_timeout() {
    if command -v timeout >/dev/null; then timeout "$@"; else "${@:2}"; fi
}

require_linux_x86_64() {
    [ "$(uname -sm)" = "Linux x86_64" ] || skip "this step needs Linux on x86-64"
}

# Usage: require_debian_packages PROGRAM PACKAGE...
# Installs the packages with apt, unless the program is already there.
require_debian_packages() {
    local apt=apt-get
    ! command -v "$1" >/dev/null || return 0
    [ "$(id -u)" -eq 0 ] || apt="sudo --non-interactive apt-get"

    install_or_skip "${*:2}" \
        sh -c "$apt update -qq && $apt install -y -qq --no-install-recommends ${*:2}"
}

# Usage: require_conda_program NAME
# Adds a program from conda-forge to the step's PATH, unless it is already there.
require_conda_program() {
    local prefix=$PWD/target/tools/$1
    PATH=$PATH:$prefix/bin
    command -v "$1" >/dev/null || install_or_skip "$1" \
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$1"
}

require_cargo_deny() {
    if command -v micromamba >/dev/null; then
        require_conda_program cargo-deny
    elif ! command -v cargo-deny >/dev/null; then
        install_or_skip cargo-deny cargo install cargo-deny --locked
    fi
}

require_target() { install_or_skip "the target $1" rustup target add "$1"; }

# Usage: require_toolchain NAME [COMPONENT...]
require_toolchain() {
    local name=$1
    shift
    if ! rustup run "$name" rustc --version 2>/dev/null; then
        install_or_skip "Rust $name" \
            rustup toolchain install "$name" --profile minimal --no-self-update
    fi
    if [ $# -gt 0 ]; then
        install_or_skip "$* for Rust $name" rustup component add --toolchain "$name" "$@"
    fi
}

# Usage: run_tests "FILTER..." COMMAND...
# Appends the filters to a test command. A filter that selects no test is an error, so that renaming
# a test cannot remove it from a step unnoticed.
run_tests() {
    local filter filters output
    output=$(mktemp "$scratch/tests.XXXXXX")
    read -r -d '' -a filters <<<"$1" || true
    "${@:2}" "${filters[@]}" | tee "$output"
    for filter in "${filters[@]}"; do
        if ! grep -q "^test [^ ]*$filter" "$output"; then
            echo "no test matches $filter" >&2
            return 1
        fi
    done
}

# Usage: run_ignored_model_tests COMMAND...
# Runs the slow tests of the reference model with a `cargo test` command for the integration tests.
run_ignored_model_tests() { run_tests reference_model:: "$@" -- --ignored; }

# Usage: run_examples PROFILE
# Runs every example except those that need a server or a client.
run_examples() {
    local path
    for path in examples/*.rs; do
        run_example --profile "$1" --example "$(basename "$path" .rs)"
    done
    run_example --profile "$1" --bin market
    run_example --profile "$1" --bin pipeline
}

# An example also fails if it drops a broker that has unfinished work.
run_example() {
    with_timeout 600 cargo run "$@" 2>&1 | tee "$scratch/example"
    if grep -q '^ringlog: a broker was dropped' "$scratch/example"; then
        return 1
    fi
}

list_features() { sed -n '/^\[features]/,/^\[/s/^\([a-z0-9_-]*\) = .*/\1/p' Cargo.toml; }

slow_loom_models() { grep '^[^#]' loom-tests/slow-models.txt; }
