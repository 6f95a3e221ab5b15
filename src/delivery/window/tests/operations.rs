//! Random settings and operations.

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::{collection, option};

use super::fixture::{MEMBERS, ms};
use crate::delivery::config::WindowConfig;
use crate::delivery::window::Outcome;
use crate::policy::{DeliveryOrder, Overflow, RetryPolicy};

#[derive(Clone, Debug)]
pub(super) enum Operation {
    Publish(Vec<u64>),
    /// The log loses records. The window is not told.
    Lose {
        count: u64,
        by_age: bool,
    },
    SkipLost,
    /// Offers the filter's results for up to this many new records, as a publisher or a member
    /// does.
    Offer(u64),
    /// An upstream group withholds `len` records, which start `ahead` after the committed offset.
    Withhold {
        ahead: u64,
        len: u64,
    },
    Acquire {
        member: u64,
        max: u64,
    },
    /// Settles one of the recent deliveries, or a part of it.
    Settle {
        delivery: Index,
        part: Option<(u64, u64)>,
        outcome: Outcome,
    },
    /// Each of these deliveries, in turn, acknowledges its only record and continues with the next.
    Continue(Vec<Index>),
    AckThrough {
        member: u64,
        ahead: u64,
    },
    DeadLetter(Index),
    /// A member takes the arrivals of the retry queue, and begins to clone them.
    TakeArrivals,
    /// That member has cloned one of them.
    AttachCopy(Index),
    Advance(u64),
    Expire,
    /// Suspends the lease of one of the deliveries in flight.
    Suspend(Index),
    /// Ends the oldest suspension.
    Resume,
    Assign(Option<u64>),
    Leave(u64),
    SetPaused(bool),
    Seek {
        to: Index,
        acknowledge: bool,
        /// How far the requested target is before the resolved one.
        keep: u64,
    },
    Seal,
    Delete,
}

pub(super) fn configs() -> impl Strategy<Value = WindowConfig> {
    let payloads = select(vec![false, true]);
    let max_waiting = select(vec![1, 3, u64::MAX, u64::MAX]);

    let settings = (configs_without_retry_queue(), payloads, max_waiting);
    settings.prop_map(|(config, copies_retries, max_waiting)| {
        // The broker keeps the payloads of these groups in the ring.
        let is_in_ring = config.is_partition_order() || config.drops_records();

        WindowConfig {
            max_waiting,
            copies_retries: copies_retries && !is_in_ring,
            ..config
        }
    })
}

fn configs_without_retry_queue() -> impl Strategy<Value = WindowConfig> {
    let retry = select(vec![
        RetryPolicy::immediate(1),
        RetryPolicy::immediate(3),
        RetryPolicy::fixed(2, ms(3)),
        RetryPolicy::exponential(4, ms(2)).jitter(0.5),
        RetryPolicy::unlimited(),
        RetryPolicy::fixed(1, ms(2)).unlimited_attempts(),
    ]);
    let order = select(vec![
        DeliveryOrder::Partition,
        DeliveryOrder::Shared,
        DeliveryOrder::Key,
    ]);
    let lease = option::of((1..8_u64).prop_map(ms));
    let overflow = prop_oneof![
        3 => Just(None),
        1 => (1..8_usize).prop_map(|capacity| Some(Overflow::Block(capacity))),
        1 => (1..8_usize).prop_map(|capacity| Some(Overflow::DropOldest(capacity))),
        1 => (1..8_usize).prop_map(|capacity| Some(Overflow::DropNewest(capacity))),
    ];
    let max_in_flight = select(vec![1, 2, 5, 1024]);

    let settings = (order, overflow, lease, retry, max_in_flight, any::<bool>());
    settings.prop_map(
        |(order, overflow, lease, retry, max_in_flight, has_filter)| WindowConfig {
            order,
            overflow,
            lease,
            retry,
            halts_on_failure: false,
            max_in_flight,
            max_waiting: u64::MAX,
            copies_retries: false,
            has_filter,
            tracks_unsaved: false,
            history: 100,
        },
    )
}

pub(super) fn operations() -> impl Strategy<Value = Operation> {
    let outcome = select(vec![
        Outcome::Ack,
        Outcome::Ack,
        Outcome::Ack,
        Outcome::Nack(None),
        Outcome::Nack(None),
        Outcome::Nack(Some(ms(4))),
        Outcome::Reject,
        Outcome::Release,
        Outcome::Defer(ms(2)),
        Outcome::Postpone(ms(2)),
        Outcome::Extend(ms(6)),
    ]);
    let settle = (any::<Index>(), option::of((0..3_u64, 1..3_u64)), outcome);
    let member = || prop_oneof![Just(0), 0..MEMBERS];

    prop_oneof![
        40 => collection::vec(0..4_u64, 1..6).prop_map(Operation::Publish),
        8 => (1..6_u64, any::<bool>())
            .prop_map(|(count, by_age)| Operation::Lose { count, by_age }),
        8 => Just(Operation::SkipLost),
        10 => (1..6_u64).prop_map(Operation::Offer),
        5 => (0..3_u64, 1..4_u64).prop_map(|(ahead, len)| Operation::Withhold { ahead, len }),
        100 => (member(), select(vec![0, 1, 1, 2, 4, u64::MAX]))
            .prop_map(|(member, max)| Operation::Acquire { member, max }),
        100 => settle
            .prop_map(|(delivery, part, outcome)| Operation::Settle { delivery, part, outcome }),
        20 => continuations(),
        8 => (member(), 0..6_u64)
            .prop_map(|(member, ahead)| Operation::AckThrough { member, ahead }),
        20 => any::<Index>().prop_map(Operation::DeadLetter),
        15 => Just(Operation::TakeArrivals),
        15 => any::<Index>().prop_map(Operation::AttachCopy),
        25 => (1..5_u64).prop_map(Operation::Advance),
        10 => Just(Operation::Expire),
        8 => any::<Index>().prop_map(Operation::Suspend),
        8 => Just(Operation::Resume),
        10 => option::weighted(0.9, member()).prop_map(Operation::Assign),
        5 => member().prop_map(Operation::Leave),
        8 => prop::bool::weighted(0.25).prop_map(Operation::SetPaused),
        5 => (any::<Index>(), any::<bool>(), select(vec![0, 2, u64::MAX]))
            .prop_map(|(to, acknowledge, keep)| Operation::Seek { to, acknowledge, keep }),
        1 => select(vec![Operation::Seal, Operation::Seal, Operation::Delete]),
    ]
}

fn continuations() -> impl Strategy<Value = Operation> {
    collection::vec(any::<Index>(), 1..8).prop_map(Operation::Continue)
}

/// Returns settings with which the advance cache can open.
pub(super) fn work_queue_configs(order: DeliveryOrder) -> impl Strategy<Value = WindowConfig> {
    configs().prop_map(move |config| WindowConfig {
        order,
        overflow: None,
        lease: None,
        has_filter: false,
        ..config
    })
}

/// Returns mostly the operations of a healthy work queue, with any other one between them.
pub(super) fn work_queue_operations() -> impl Strategy<Value = Operation> {
    prop_oneof![
        // With a few more keys than members, keys both collide and pass between members.
        2 => collection::vec(0..6_u64, 8).prop_map(Operation::Publish),
        2 => (0..MEMBERS).prop_map(|member| Operation::Acquire { member, max: 1 }),
        3 => continuations(),
        4 => operations(),
    ]
}
