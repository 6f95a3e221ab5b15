//! Compares the broker with a sequential reference model under random operations.
//!
//! The model has no fast path, so the comparison also shows that the cursor's fast path changes no
//! behavior. Set `PROPTEST_CASES` for a longer run, and `PROPTEST_RNG_SEED` for other cases. The
//! fuzz target in `fuzz/` includes the three submodules.

mod harness;
mod model;
mod scenario;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use scenario::{Chunk, Scenario};

fn scenarios() -> impl Strategy<Value = Scenario> {
    (any::<Chunk>(), vec(any::<Chunk>(), 0..250))
        .prop_map(|(setup, steps)| Scenario::decode(&setup, steps.as_flattened()))
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0),
        max_shrink_iters: 5000,
        ..ProptestConfig::default()
    })]

    #[test]
    fn broker_matches_reference_model(scenario in scenarios()) {
        harness::run(&scenario);
    }
}
