//! Gives arbitrary bytes to the decoders of what a NATS server stores: the entries of the bucket, the
//! metadata of streams, headers and dead letters.
//!
//! Run it with
//! `cargo fuzz run -s none --features jetstream nats_entries -- -dict=fuzz/nats_entries.dict`.
#![no_main]

use std::alloc::System;

use cap::Cap;

/// An allocation beyond this total aborts. libFuzzer's own `-malloc_limit_mb` needs a sanitizer.
#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, 16 << 20);

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| ringlog::jetstream::decode_for_fuzzing(bytes));
