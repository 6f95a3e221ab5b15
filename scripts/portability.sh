# shellcheck shell=bash
# shellcheck disable=SC2154 # scripts/steps.sh sets `scratch`.
# Helpers for checking other targets, and the packages that users download. Source scripts/steps.sh
# first.

# Usage: lint_target TARGET CARGO_ARGUMENT...
lint_target() {
    require_target "$1"
    cargo clippy --locked --target "$1" "${@:2}" -- -D warnings
}

# Makes the step's cargo commands build for aarch64 Linux, and run the programs under qemu.
emulate_aarch64() {
    require_linux_x86_64
    require_target aarch64-unknown-linux-gnu
    require_debian_packages qemu-aarch64 qemu-user
    require_debian_packages aarch64-linux-gnu-gcc gcc-aarch64-linux-gnu libc6-dev-arm64-cross

    export CARGO_BUILD_TARGET=aarch64-unknown-linux-gnu
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=qemu-aarch64
    export RINGLOG_TEST_RUNNER=qemu-aarch64 QEMU_LD_PREFIX=/usr/aarch64-linux-gnu
}

# Packages the published crates, and unpacks each into $scratch/NAME, outside the workspace.
unpack_packages() {
    local name version
    cargo package --package ringlog-broker --package ringlog-console --allow-dirty --no-verify

    for name in ringlog-broker ringlog-console; do
        version=$(cargo pkgid --package "$name" | sed 's/.*[#@]//')
        tar -xzf "target/package/$name-$version.crate" -C "$scratch"
        rm -rf "${scratch:?}/$name"
        mv "$scratch/$name-$version" "$scratch/$name"
    done

    # This version of the library may not have been published yet.
    printf '[patch.crates-io]\nringlog-broker.path = "../ringlog-broker"\n' \
        >>"$scratch/ringlog-console/Cargo.toml"
}
