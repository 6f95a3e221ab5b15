//! Compares the broker with the reference model of the integration tests.
//!
//! Run it with `cargo fuzz run -s none reference_model -- -len_control=0 -max_total_time=60`.
#![no_main]

#[path = "../../tests/integration/reference_model/harness.rs"]
mod harness;
#[path = "../../tests/integration/reference_model/model.rs"]
mod model;
#[path = "../../tests/integration/reference_model/scenario.rs"]
mod scenario;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    if let Some((setup, steps)) = bytes.split_first_chunk() {
        harness::run(&scenario::Scenario::decode(setup, steps));
    }
});
