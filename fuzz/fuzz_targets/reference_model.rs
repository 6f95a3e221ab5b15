//! Compares the broker with the reference model of the integration tests.
//!
//! Run it with `cargo fuzz run -s none reference_model -- -len_control=0 -max_total_time=60`.
#![no_main]

#[path = "../../tests/integration/reference_model/harness/mod.rs"]
mod harness;
#[path = "../../tests/integration/reference_model/model/mod.rs"]
mod model;
#[path = "../../tests/integration/reference_model/scenario.rs"]
mod scenario;
#[path = "../../tests/integration/support"]
mod support {
    pub(crate) mod tasks;
}

use std::sync::LazyLock;

use scenario::{Combination, Scenario, Setup};

static COMBINATIONS: LazyLock<Vec<Combination>> = LazyLock::new(Combination::all);

libfuzzer_sys::fuzz_target!(|input: (u16, Setup, &[u8])| {
    let (index, setup, steps) = input;
    let combination = COMBINATIONS[usize::from(index) % COMBINATIONS.len()];
    harness::run(
        &Scenario::decode(combination, &setup, steps),
        support::tasks::LOCAL_POOL,
    );
});
