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

# Usage: minimum_rust PACKAGE
minimum_rust() { sed -n 's/^rust-version = "\(.*\)"/\1.0/p' "$scratch/$1/Cargo.toml"; }

# Usage: check_package PACKAGE RUST_VERSION CARGO_ARGUMENT...
# Type-checks a package that `unpack_packages` has unpacked.
check_package() {
    require_toolchain "$2"
    cargo "+$2" check --manifest-path "$scratch/$1/Cargo.toml" --target-dir target/msrv "${@:3}"
}

# The storage features need a newer Rust than the rest of the library.
check_library_without_storage() {
    local features
    features=$(list_features | grep -vxe durable -e jetstream | xargs)
    check_package ringlog-broker "$(minimum_rust ringlog-broker)" --locked --features "$features"
}
