//! Resuming from arbitrary checkpoints, which come from storage.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::fixture::{A, Fixture};
use crate::delivery::acquire::Acquired;
use crate::delivery::checkpoint::Unsettled;
use crate::delivery::config::WindowConfig;
use crate::delivery::window::{Outcome, WaitingRecord};
use crate::policy::{DeliveryOrder, RetryPolicy};

const LOG_END: u64 = 12;

/// Returns lists that are unsorted, overlap, and have keys and attempts that no window would save.
fn checkpoints() -> impl Strategy<Value = Unsettled> {
    let bound = || prop_oneof![9 => 0..LOG_END + 2, 1 => Just(u64::MAX)];
    let pending = (bound(), bound()).prop_map(|(start, end)| start..end);

    let attempts = select(vec![0, 1, 2, u32::MAX]);
    let key = proptest::option::of(0..3_u64);
    let record =
        (attempts, any::<bool>(), key).prop_map(|(attempts, is_exhausted, key)| WaitingRecord {
            attempts,
            is_exhausted,
            key,
            ..WaitingRecord::default()
        });

    let lists = (vec(pending, 0..4), vec((0..LOG_END, record), 0..8));
    (0..=LOG_END, lists).prop_map(|(end, (pending, waiting))| Unsettled {
        end,
        pending,
        waiting,
    })
}

/// Settles all records, and returns their offsets in ascending order.
fn drain(fixture: &mut Fixture) -> Vec<u64> {
    let mut settled = Vec::new();

    loop {
        match fixture.acquire(A, 3) {
            Acquired::Records { id, offsets, .. } => {
                fixture.settle(id, Outcome::Ack).unwrap();
                settled.extend(offsets);
            }
            Acquired::Exhausted(record, _) => {
                assert!(fixture.progress.dead_letter(record));
                settled.push(record.offset);
            }
            _ => break,
        }
    }

    settled.sort_unstable();
    settled
}

proptest! {
    #[test]
    fn resumed_group_settles_each_unsettled_record_once(
        unsettled in checkpoints(),
        order in select(vec![DeliveryOrder::Partition, DeliveryOrder::Shared, DeliveryOrder::Key]),
        limit in 1..4_u64,
    ) {
        let config = WindowConfig {
            order,
            overflow: None,
            lease: None,
            retry: RetryPolicy::immediate(3),
            halts_on_failure: false,
            max_in_flight: limit,
            max_waiting: limit,
            copies_retries: false,
            tracks_unsaved: true,
            has_filter: false,
            history: 100,
        };

        let is_unsettled = |offset: &u64| {
            *offset >= unsettled.end
                || unsettled.pending.iter().any(|range| range.contains(offset))
                || unsettled.waiting.iter().any(|(at, _)| at == offset)
        };
        let expected = Vec::from_iter((0..LOG_END).filter(is_unsettled));

        let mut fixture = Fixture::new(config, (0..LOG_END).map(|offset| offset % 3));
        fixture.progress.resume_unsettled(unsettled);

        prop_assert_eq!(drain(&mut fixture), expected);
        prop_assert_eq!(fixture.window().committed(), LOG_END);
    }
}
