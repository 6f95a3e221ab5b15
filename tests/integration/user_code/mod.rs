//! User code that panics, blocks or calls the broker.

mod callbacks;
mod calls_in_handlers;
mod reentrancy;
