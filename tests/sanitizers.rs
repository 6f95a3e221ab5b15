//! The integration tests that CI runs under the sanitizers.
//!
//! They are a binary of their own, because instrumenting all integration tests takes much longer
//! than running these. `scripts/extended` runs the others too.

#![allow(dead_code, reason = "the other integration tests use the rest")]

mod integration {
    mod byte_limits;
    pub(crate) mod fixtures;
    mod overflow;
    mod retention;
    mod stress;
    pub(crate) mod support;
    pub(crate) mod tasks;
    mod threads;

    mod durable {
        mod history;
        mod support;

        use support::*;
    }
}

use integration::{fixtures, support, tasks};
