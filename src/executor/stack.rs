//! Threads whose stack is large enough for a payload type.

use std::{panic, thread};

use crate::trace::DELAY_THREAD;

/// The stack that a thread has by default.
const DEFAULT_STACK_SIZE: usize = 2 * 1024 * 1024;

/// The size of the largest payload type for which the default stack is enough.
const MAX_SMALL_PAYLOAD_SIZE: usize = 8 * 1024;

/// How many payloads a thread's stack must hold. The deepest case is a handler whose publish has to
/// clone records for a group. An unoptimized build copies a value each time that it moves it.
const PAYLOADS_ON_STACK: usize = if cfg!(debug_assertions) { 96 } else { 16 };

/// Returns a builder for a thread that moves payloads of this size.
pub(super) fn thread_builder(name: String, payload_size: usize) -> thread::Builder {
    let builder = thread::Builder::new().name(name);
    if payload_size <= MAX_SMALL_PAYLOAD_SIZE {
        return builder;
    }

    let payloads = payload_size.saturating_mul(PAYLOADS_ON_STACK);
    builder.stack_size(payloads.saturating_add(DEFAULT_STACK_SIZE))
}

/// Calls `f`, which moves payloads of this size, from a thread whose stack the library has not
/// chosen. If the payloads are large, `f` runs on a temporary thread while the caller waits.
pub(crate) fn with_stack_for<R: Send>(payload_size: usize, mut f: impl FnMut() -> R + Send) -> R {
    if payload_size <= MAX_SMALL_PAYLOAD_SIZE {
        return f();
    }

    let builder = thread_builder(DELAY_THREAD.to_owned(), payload_size);
    let joined = thread::scope(|scope| {
        let spawned = builder.spawn_scoped(scope, &mut f);
        spawned.map(|thread| thread.join())
    });

    match joined {
        Ok(Ok(result)) => result,
        Ok(Err(payload)) => panic::resume_unwind(payload),
        // No thread can start, so the caller's own stack is the only one.
        Err(_) => f(),
    }
}
