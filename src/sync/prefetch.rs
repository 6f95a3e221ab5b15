//! Hints that move a cache line to this core before it is needed.
//!
//! A hint accesses no memory, so any address is allowed. The hints do nothing except on x86-64,
//! which is the only architecture on which their effect has been measured.
#![allow(unsafe_code)]

#[cfg(all(target_arch = "x86_64", not(miri)))]
use std::arch::asm;

/// Prefetches the cache line at `address` in the shared state.
#[inline]
pub(crate) fn for_read(address: usize) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: The instruction never faults, and has no effect that a program can observe.
    unsafe {
        asm!("prefetcht0 [{}]", in(reg) address, options(nomem, nostack, preserves_flags));
    }
    let _ = address;
}

/// Prefetches the cache line that is `distance` bytes after `address`, in the exclusive state.
#[inline]
pub(crate) fn for_write(address: usize, distance: usize) {
    // `_mm_prefetch` emits this instruction only with a target feature that is off by default.
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: As above. Intel processors before Broadwell execute the instruction as a no-op.
    unsafe {
        asm!(
            "prefetchw [{} + {}]",
            in(reg) address,
            in(reg) distance,
            options(nomem, nostack, preserves_flags),
        );
    }
    let _ = (address, distance);
}
