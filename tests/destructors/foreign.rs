//! Destructors that other crates have left to the epoch's collector run in whoever pins, a publisher too.

use ringlog::internals::ring::{Gating, Options, Producers, Ring, Start};
use ringlog::internals::seq::Capacity;
use std::num::NonZeroU64;
use std::sync::mpsc;
use std::thread;

/// Publishes where every claim asks the gates, while a destructor is due that publishes too. Whether that ran inside a publish.
fn publishes_over_a_destructor() -> bool {
    let ring = Ring::new(Options::new(Capacity::new(8_192).unwrap(), Producers::Shared)).unwrap();
    ring.try_push(0_u64).unwrap(); // room for 1,024 is promised, and recalled by the gate
    let _gate = ring.admit(Start::End, 0, Gating::Waiting(NonZeroU64::new(1_000).unwrap()));
    let (same, here, (tell, told)) = (ring.clone(), thread::current().id(), mpsc::channel());
    let guard = crossbeam_epoch::pin();
    guard.defer(move || {
        if thread::current().id() == here {
            let _ = tell.send(same.try_push(0).ok());
        }
    });
    guard.flush();
    drop(guard);
    (1..900).any(|n| {
        let outer = ring.try_push(n).unwrap();
        let Ok(inner) = told.try_recv() else { return false };
        assert_eq!((inner.unwrap().get(), outer.get(), ring.end().get()), (n, n + 1, n + 2));
        true
    })
}

#[test]
fn a_destructor_that_publishes_while_the_gates_are_asked_gets_an_offset_of_its_own() {
    // Once is enough, unless the thread of another test collects it, or holds the epoch back.
    super::ends(|| while !publishes_over_a_destructor() {});
}
