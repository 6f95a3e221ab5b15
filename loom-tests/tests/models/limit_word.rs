//! The word that caches the claim limit, tested without a broker.
//!
//! The schedule that matters has three actors, two stale loads and a preemption in the middle of a
//! scan. A model that reaches it through a broker has too many executions to run.

use loom::sync::atomic::AtomicU64;
use loom::sync::atomic::Ordering::{Acquire, Release};

use self::limit::ClaimLimit;
use crate::harness::{check, race3};

// The type is private to the library, so the models compile its source file again. They use
// only some of its methods.
#[allow(dead_code)]
#[path = "../../../src/ring/limit.rs"]
mod limit;

/// The first publisher loads the limit of 2, which it has reached. A join invalidates that limit,
/// and a second publisher, which has seen an older tail, computes the same one for the new group.
/// The first publisher's compare-and-swap then succeeds, and its scan must include that group.
#[test]
fn join_against_a_scan_whose_limit_is_restored() {
    check(2, [None, Some(1)], || {
        let limit = ClaimLimit::new();
        limit.set(limit.begin_scan(0).unwrap(), 2);

        // This stands for the list of gating sequences, and has the orderings of that list.
        let allowed = AtomicU64::new(100);
        let join = || {
            allowed.store(2, Release);
            limit.invalidate();
        };

        // These are the steps of `Ring::refresh_limit`.
        let scan = |end| {
            let token = limit.begin_scan(end)?;
            let allowed = allowed.load(Acquire);
            (allowed > end).then(|| limit.set(token, allowed))
        };

        race3(|| scan(2), join, || scan(1));
        assert_eq!(limit.available(2), None, "the limit ignores the group");
        limit.available(1)
    });
}
