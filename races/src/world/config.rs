//! The library's configurations for a scenario's settings.

use std::time::Duration;

use ringlog::config::{BrokerConfig, RetentionPolicy, WaitStrategy};
use ringlog::{DeliveryOrder, GroupConfig, RetryPolicy, TopicConfig};

use super::background::Spawned;
use super::clock::{ModelClock, PERIOD};
use crate::payload::{BLANK, Payload, PayloadCodec};
use crate::scenario::{ATTEMPTS, GroupSettings, Records, Settings, TopicKind};

/// The name of each group is its index.
pub(super) const GROUP_NAMES: [&str; 3] = ["0", "1", "2"];

pub(super) fn broker(clock: ModelClock, executor: Spawned) -> BrokerConfig {
    BrokerConfig::new()
        .clock(clock)
        .system_executor(executor)
        .wait_strategy(WaitStrategy::Park)
        .close_idle_timeout(Duration::ZERO)
}

pub(super) fn topic(settings: &Settings) -> TopicConfig<Payload> {
    let mut config = TopicConfig::new()
        .capacity(settings.capacity)
        .partitions(settings.partitions);

    let mut orders = settings.groups.iter().map(|group| group.order);
    if settings.partitions > 1 || orders.any(|order| order == DeliveryOrder::Key) {
        let records = settings.records;
        config = config.key_with(move |payload: &Payload| records.key(payload.id()));
    }
    if settings.kind != TopicKind::Overwrite {
        config = config.block_when_full(Duration::MAX);
    }
    if settings.is_recent {
        config = config.retention(RetentionPolicy::Recent);
    }

    match settings.kind {
        TopicKind::Plain => config,
        TopicKind::Overwrite => config.overwrite_oldest(),
        TopicKind::Unacked => config.retention(RetentionPolicy::Unacked),
        TopicKind::MaxAge => config.max_age(PERIOD),
        TopicKind::Durable if settings.confirms => config.durable_with(PayloadCodec),
        TopicKind::Durable => config.durable_with(PayloadCodec).manual_confirm(),
        TopicKind::Prepared => config.factory(|| Payload::new(BLANK)).spares(1),
    }
}

pub(super) fn group(settings: &GroupSettings, records: Records) -> GroupConfig<Payload> {
    let mut config = GroupConfig::new(settings.start)
        .order(settings.order)
        .after(names_of(&settings.after))
        .order_only();

    config = if settings.halts {
        config.halt_on_failure()
    } else if settings.has_backoff {
        config.retry(RetryPolicy::fixed(ATTEMPTS, PERIOD))
    } else {
        config.retry(RetryPolicy::immediate(ATTEMPTS))
    };

    if let Some(overflow) = settings.overflow {
        config = config.overflow(overflow);
    }
    if settings.filters {
        config = config.filter(move |payload: &Payload| records.passes_filter(payload.id_slowly()));
    }
    if settings.has_lease {
        config = config.lease(PERIOD);
    }
    if let Some(max_in_flight) = settings.max_in_flight {
        config = config.max_in_flight(max_in_flight);
    }
    config
}

pub(super) fn names_of(groups: &[usize]) -> impl Iterator<Item = &'static str> {
    groups.iter().map(|&group| GROUP_NAMES[group])
}
