//! The integration tests that CI runs under the sanitizers.
//!
//! They are a binary of their own, because instrumenting all integration tests and the storage code
//! takes much longer than running these. `scripts/extended` runs the others too.

#![allow(dead_code, reason = "the other integration tests use the rest")]

mod integration {
    mod stress;
    pub(crate) mod support;

    mod members {
        mod threads;
    }

    mod publish {
        mod prepared;
        mod single_producer;
    }

    mod receive {
        mod large_batches;
        mod lending;
        mod runs;
        mod table;
        mod watching;
    }

    mod retention {
        mod dropping;
        mod overflow;
        mod policies;
    }
}

use integration::support;
