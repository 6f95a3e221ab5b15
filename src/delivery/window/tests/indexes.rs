//! Checks of everything that the window stores only to avoid a scan.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::fixture::Fixture;
use crate::delivery::window::Window;
use crate::delivery::window::sorted_map::SortedMap;
use crate::delivery::window::spans::{Class, Span, State};

/// Recomputes the counters and the indexes from the spans.
pub(super) fn check_indexes(fixture: &Fixture) {
    let window = fixture.window();

    let classes = [Class::InFlight, Class::Pending, Class::Blocked];
    let spans = classes
        .iter()
        .flat_map(|&class| window.spans.of_class(class));
    let mut spans = Vec::from_iter(spans);
    spans.sort_by_key(|span| span.offsets.start);

    check_spans(window, &spans);
    check_deliveries(window);
    check_retry_queue(fixture, &spans);

    if let Some(leases) = &window.leases {
        leases.assert_matches(&window.deliveries);
    }

    let exhausted = spans
        .iter()
        .filter(|span| span.state == State::Exhausted(None));
    let unclaimed = window
        .failures
        .iter()
        .flat_map(|failures| failures.unclaimed.keys());
    assert_eq!(
        BTreeSet::from_iter(unclaimed.copied()),
        BTreeSet::from_iter(exhausted.flat_map(|span| span.offsets.clone()))
    );

    if let Some(keys) = window.keys.as_ref().filter(|_| !window.is_read_only()) {
        let offsets = spans.iter().flat_map(|span| span.offsets.clone());
        let offsets = offsets.filter(|&offset| window.entry(offset).is_none());
        let records = offsets.map(|offset| (offset, fixture.log.keys[offset as usize]));
        keys.assert_matches(&Vec::from_iter(records));
    }
}

/// Invariant 1, and the queries that do not visit every span.
fn check_spans(window: &Window, spans: &[&Span]) {
    // A waiting record of the retry queue is described by the span that it would have.
    let waiting_entries = window
        .entries(0..u64::MAX)
        .filter(|(_, entry)| !entry.state.has_span());
    let mut all = Vec::from_iter(spans.iter().copied().cloned());
    all.extend(waiting_entries.map(|(offset, _)| window.span_of(offset).unwrap()));
    all.sort_by_key(|span| span.offsets.start);

    let first_where = |matches: &dyn Fn(&Span) -> bool| {
        let first = all.iter().find(|span| matches(span));
        first.map_or(window.next(), |span| span.offsets.start)
    };
    let needs_log = |span: &Span| {
        let offset = span.offsets.start;
        window.copy_of(offset).is_none() || (offset >= window.start() && !span.state.is_waiting())
    };

    assert_eq!(window.committed(), first_where(&|_| true));
    assert_eq!(window.gating_offset(), first_where(&needs_log));
    assert_eq!(
        window.first_waiting(),
        first_where(&|span| span.state.is_waiting())
    );
    assert_eq!(window.unsettled(), all.iter().map(Span::len).sum::<u64>());

    let blocked = window.spans.of_class(Class::Blocked).map(Span::len);
    assert_eq!(window.spans.blocked(), blocked.sum::<u64>());

    let classes = [Class::InFlight, Class::Pending, Class::Blocked];
    for span in classes.into_iter().flat_map(|it| window.spans.of_class(it)) {
        let is_covered = span.offsets.end <= window.spans.failed_end();
        assert!(is_covered || !span.has_failed(), "{span:?}");
    }

    let in_flight = window.spans.in_flight().map(|(offsets, _)| offsets);
    let in_flight = in_flight.filter(|offsets| !window.is_redriven(offsets.start));
    assert_eq!(window.in_flight(), in_flight.flatten().count() as u64);

    let offsets = all.iter().map(|span| span.offsets.clone());
    assert!(window.unsettled_records().eq(offsets));

    for pair in spans.windows(2) {
        assert!(pair[0].offsets.end <= pair[1].offsets.start, "{pair:?}");

        let must_merge = pair[0].state.is_waiting() && pair[0].can_merge_with(pair[1]);
        assert!(!must_merge, "{pair:?}");
    }

    let first_active = first_where(&|span| needs_log(span) && !span.state.is_waiting());
    let mut committable = Vec::new();

    for offset in window.committed()..window.next() {
        let span = spans.iter().find(|span| span.offsets.contains(&offset));
        assert_eq!(window.spans.state_of(offset), span.map(|span| span.state));

        let unsettled = all.iter().find(|span| span.offsets.contains(&offset));
        assert_eq!(window.is_done(offset), unsettled.is_none());

        let is_passable = (window.gating_offset()..first_active).contains(&offset);
        if is_passable && !unsettled.is_some_and(needs_log) {
            committable.push(offset);
        }
    }
    let list = window.settled_behind_waiting();
    let is_listed = |offset: &u64| list.end.is_none_or(|end| *offset < end);
    let listed = list.ranges.iter().cloned().flatten();
    assert!(listed.eq(committable.into_iter().filter(is_listed)));
}

/// The invariants of `retrying`, and the indexes of the queue.
fn check_retry_queue(fixture: &Fixture, spans: &[&Span]) {
    let window = fixture.window();
    let Some(retries) = &window.retries else {
        return;
    };
    assert!(!window.config.is_partition_order());
    retries.assert_consistent();

    let key_of = |offset: u64| {
        window
            .is_key_order()
            .then(|| fixture.log.keys[offset as usize])
    };

    for (offset, entry) in window.entries(0..u64::MAX) {
        assert!(offset < window.next());
        assert_eq!(entry.key, key_of(offset));

        let span = spans.iter().find(|span| span.offsets.contains(&offset));
        assert_eq!(span.is_some(), entry.state.has_span());
        assert!(span.is_none_or(|span| span.len() == 1 && !span.state.is_waiting()));
    }

    for span in spans {
        assert!(!matches!(span.state, State::Retry(_)), "{span:?}");

        for offset in span.offsets.clone() {
            let is_key_in_queue = key_of(offset).and_then(|key| retries.active_record(key));
            let must_be_in_queue = offset < window.start() || is_key_in_queue.is_some();
            assert!(!must_be_in_queue || window.entry(offset).is_some());
        }
    }
}

/// Invariant 6.
fn check_deliveries(window: &Window) {
    let mut expected = BTreeMap::<_, Vec<_>>::new();

    for (offsets, delivery) in window.spans.in_flight() {
        assert_eq!(window.holder_of(delivery.id), Some(delivery.member));
        expected.entry(delivery.id).or_default().push(offsets);
    }

    assert_eq!(window.deliveries.iter().count(), expected.len());
    for (id, spans) in expected {
        assert_eq!(Vec::from_iter(window.records_of(id)), spans);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0),
        ..ProptestConfig::default()
    })]

    #[test]
    fn sorted_map_behaves_as_a_btree_map(keys in collection::vec(0..12_u64, 0..60)) {
        let mut map = SortedMap::default();
        let mut expected = BTreeMap::new();

        // Each key is inserted if it is absent, and removed otherwise.
        for (value, key) in keys.into_iter().enumerate() {
            let removed = map.remove(key);
            assert_eq!(removed, expected.remove(&key));

            if removed.is_none() {
                map.insert(key, value);
                expected.insert(key, value);
            }

            assert!(map.values().eq(expected.values()));
            assert_eq!((map.len(), map.first()), (expected.len(), expected.first_key_value()));

            for key in 0..12 {
                let above = expected.range(key + 1..).next().map(|(_, value)| value);
                assert_eq!(map.first_above(key), above);
                assert_eq!(map.get(key), expected.get(&key));
                assert_eq!(map.get_mut(key), expected.get_mut(&key));
            }
        }
    }
}
