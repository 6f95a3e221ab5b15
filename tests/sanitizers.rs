//! The integration tests that CI runs under the sanitizers.
//!
//! They are a binary of their own, because instrumenting all integration tests and the storage code
//! takes much longer than running these. `scripts/extended` runs the others too.

#![allow(dead_code, reason = "the other integration tests use the rest")]

mod integration {
    pub(crate) mod fixtures;
    mod large_batches;
    mod overflow;
    mod prepared;
    mod retention;
    mod runs;
    mod single_producer;
    mod stress;
    pub(crate) mod support;
    mod table;
    pub(crate) mod tasks;
    mod threads;
}

use integration::{fixtures, support, tasks};
