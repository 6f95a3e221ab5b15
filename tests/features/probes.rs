//! A minimal scenario for each row of the table, which fails unless the feature has its effect.

use std::time::Duration;

use anyhow::Result;
use ringlog::config::RetentionPolicy;
use ringlog::error::SettleError;
use ringlog::stats::Limit;
use ringlog::store::{MemoryOffsetStore, OffsetKey};
use ringlog::{DeadLetter, DeliveryOrder, Error, Failure, Overflow, PublishErrorKind, RetryPolicy};
use ringlog::{RecvError, StartAt};

use super::scenario::{Backend, CAPACITY, Item, Scenario, Settings, Step, item, oldest, receive};

const MOMENT: Duration = Duration::from_millis(100);
const MINUTE: Duration = Duration::from_mins(1);
const HOUR: Duration = Duration::from_secs(3600);

pub(super) struct Feature {
    /// The entry in the column "API".
    pub(super) name: &'static str,
    pub(super) enable: fn(Settings) -> Settings,
    /// Receives settings in which the feature is enabled.
    pub(super) probe: fn(&Backend<'_>, Settings) -> Result<()>,
}

/// The features, in the order of the table. A later setting replaces an earlier one, so the three
/// orders come after `max_waiting`, which sets an order that it can be used with.
pub(super) const FEATURES: &[Feature] = &[
    Feature {
        name: "GroupConfig::retry",
        enable: |s| s.group(|g| g.retry(RetryPolicy::fixed(2, Duration::from_millis(1)))),
        probe: retry,
    },
    Feature {
        name: "GroupConfig::max_waiting",
        enable: |s| s.group(|g| g.order(DeliveryOrder::Shared).max_waiting(1)),
        probe: max_waiting,
    },
    Feature {
        name: "GroupConfig::halt_on_failure",
        enable: |s| s.group(|g| g.halt_on_failure()),
        probe: halt,
    },
    Feature {
        name: "GroupConfig::lease",
        enable: |s| s.group(|g| g.lease(Duration::from_millis(100))),
        probe: lease,
    },
    Feature {
        name: "Group::redrive",
        enable: |s| s,
        probe: redrive,
    },
    Feature {
        name: "GroupConfig::dead_letter_capacity",
        enable: |s| s.group(|g| g.dead_letter_capacity(1)),
        probe: dead_letter_capacity,
    },
    Feature {
        name: "DeliveryOrder::Partition",
        enable: |s| s.group(|g| g.order(DeliveryOrder::Partition)),
        probe: partition_order,
    },
    Feature {
        name: "DeliveryOrder::Key",
        enable: |s| s.group(|g| g.order(DeliveryOrder::Key)),
        probe: key_order,
    },
    Feature {
        name: "DeliveryOrder::Shared",
        enable: |s| s.group(|g| g.order(DeliveryOrder::Shared)),
        probe: shared_order,
    },
    Feature {
        name: "GroupConfig::filter",
        enable: |s| s.group(|g| g.filter(|item| item.id != 1)),
        probe: filter,
    },
    Feature {
        name: "Group::seek_all",
        enable: |s| s.step(Step::Replay),
        probe: replay,
    },
    Feature {
        name: "Group::output",
        enable: |s| s.step(Step::Output),
        probe: delivers,
    },
    Feature {
        name: "GroupConfig::after",
        enable: |s| s.step(Step::Upstream),
        probe: stage,
    },
    Feature {
        name: "MemberConfig::partitions",
        enable: |s| s.member(|m| m.partitions([0])),
        probe: fixed_partitions,
    },
    Feature {
        name: "MemberConfig::linger",
        enable: |s| s.member(|m| m.linger(HOUR)),
        probe: linger,
    },
    Feature {
        name: "MemberConfig::tick",
        enable: |s| s.group(|g| g.halt_on_failure()).member(|m| m.tick(MOMENT)),
        probe: tick,
    },
    Feature {
        name: "TopicConfig::priorities",
        enable: |s| s.topic(|t| t.priorities([9, 1], |item| (item.id < 10).into())),
        probe: priorities,
    },
    Feature {
        name: "Topic::publish_after",
        enable: |s| s.topic(|t| t.delay_capacity(1)),
        probe: delay,
    },
    Feature {
        name: "Producer",
        enable: |s| s.step(Step::SingleProducer),
        probe: producer,
    },
    Feature {
        name: "Broker::group_matching",
        enable: |s| s.step(Step::Wildcard),
        probe: delivers,
    },
    Feature {
        name: "GroupConfig::ephemeral",
        enable: |s| s.group(|g| g.ephemeral()),
        probe: ephemeral,
    },
    Feature {
        name: "Group::delete",
        enable: |s| s,
        probe: delete,
    },
    Feature {
        name: "GroupConfig::offset_store",
        enable: |s| s.group(|g| g.offset_store(MemoryOffsetStore::new())),
        probe: offset_store,
    },
    Feature {
        name: "Overflow::Block",
        enable: |s| s.group(|g| g.overflow(Overflow::Block(2))),
        probe: block,
    },
    Feature {
        name: "Overflow::DropOldest",
        enable: |s| s.group(|g| g.overflow(Overflow::DropOldest(2))),
        probe: drop_oldest,
    },
    Feature {
        name: "Overflow::DropNewest",
        enable: |s| s.group(|g| g.overflow(Overflow::DropNewest(2))),
        probe: drop_newest,
    },
    Feature {
        name: "TopicConfig::overwrite_oldest",
        enable: |s| s.topic(|t| t.overwrite_oldest()),
        probe: overwrite,
    },
    Feature {
        name: "TopicConfig::max_age",
        enable: |s| s.topic(|t| t.max_age(2 * HOUR)),
        probe: max_age,
    },
    Feature {
        name: "TopicConfig::max_disk_bytes",
        enable: |s| s.topic(|t| t.max_disk_bytes(1 << 16)),
        probe: max_disk_bytes,
    },
    Feature {
        name: "RetentionPolicy::Backlog",
        enable: |s| s.topic(|t| t.retention(RetentionPolicy::Backlog)),
        probe: backlog,
    },
    Feature {
        name: "RetentionPolicy::Unacked",
        enable: |s| s.topic(|t| t.retention(RetentionPolicy::Unacked)),
        probe: unacked,
    },
];

/// Declares a scenario and publishes the ids.
fn filled(
    backend: &Backend<'_>,
    settings: Settings,
    ids: impl IntoIterator<Item = u64>,
) -> Result<Scenario> {
    let scenario = backend.declare(settings)?;
    scenario.publish(ids)?;
    Ok(scenario)
}

fn delivers(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    assert_eq!(filled(backend, settings, [1])?.consume(1)?, [1]);
    Ok(())
}

fn retry(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = filled(backend, settings, [1, 2])?;
    for attempt in 1..=2 {
        let received = scenario.receive()?;
        assert_eq!((received.id, received.attempt), (1, attempt));
        received.receipt.nack("failed")?;
    }
    assert_eq!(scenario.consume(1)?, [2]);
    Ok(())
}

fn max_waiting(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = filled(backend, settings, [1, 2])?;
    scenario
        .receive()?
        .receipt
        .nack(Failure::retry_after(HOUR, "failed"))?;

    assert!(scenario.consumer.try_recv(1).is_err());
    assert_eq!(
        scenario.group.diagnose(0)?.limit,
        Some(Limit::MaxWaiting(1))
    );
    Ok(())
}

fn halt(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = filled(backend, settings, [1, 2])?;
    scenario.receive()?.receipt.nack("failed")?;

    assert!(scenario.consumer.try_recv(1).is_err());
    assert_eq!(scenario.group.stats().halts.len(), 1);
    Ok(())
}

fn lease(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = filled(backend, settings, [1])?;
    let late = scenario.receive()?;

    assert_eq!(scenario.receive()?.id, 1);
    assert_eq!(late.receipt.ack(), Err(SettleError::Fenced));
    Ok(())
}

fn redrive(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = filled(backend, settings, [1])?;
    scenario
        .receive()?
        .receipt
        .nack(Failure::reject("invalid"))?;

    let dead_letters = scenario.group.dead_letters(None, usize::MAX)?;
    let ids = dead_letters.iter().filter_map(DeadLetter::id);
    assert_eq!(scenario.group.redrive(ids)?.accepted, 1);
    assert_eq!(scenario.consume(1)?, [1]);
    Ok(())
}

fn dead_letter_capacity(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = filled(backend, settings, [1, 2])?;
    for _ in 0..2 {
        scenario
            .receive()?
            .receipt
            .nack(Failure::reject("invalid"))?;
    }
    assert_eq!(scenario.group.dead_letters(None, usize::MAX)?.len(), 1);
    Ok(())
}

/// Fails the record 1, and returns the id of the next delivery. The record 11 has the same key.
fn next_after_failure(backend: &Backend<'_>, settings: Settings, delay: Duration) -> Result<u64> {
    let mut scenario = filled(backend, settings, [1, 11, 2])?;
    scenario
        .receive()?
        .receipt
        .nack(Failure::retry_after(delay, "failed"))?;
    Ok(scenario.receive()?.id)
}

fn partition_order(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    assert_eq!(
        next_after_failure(backend, settings, Duration::from_millis(10))?,
        1
    );
    Ok(())
}

fn key_order(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    assert_eq!(next_after_failure(backend, settings, HOUR)?, 2);
    Ok(())
}

fn shared_order(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    assert_eq!(next_after_failure(backend, settings, HOUR)?, 11);
    Ok(())
}

fn filter(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    assert_eq!(filled(backend, settings, [1, 2])?.consume(1)?, [2]);
    Ok(())
}

fn replay(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let settings = settings.topic(|config| config.retention(RetentionPolicy::Recent));
    let mut scenario = filled(backend, settings, [1])?;
    scenario.consume(1)?;

    scenario.group.seek_all(StartAt::Earliest)?;
    assert_eq!(scenario.receive()?.id, 1);
    Ok(())
}

fn stage(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = filled(backend, settings, [1])?;
    assert!(scenario.consumer.try_recv(1).is_err());

    let upstream = scenario.local_topic().find_group("upstream")?;
    receive(&mut upstream.consumer("m")?)?.receipt.ack()?;
    assert_eq!(scenario.consume(1)?, [1]);
    Ok(())
}

fn fixed_partitions(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let scenario = backend.declare(settings.topic(|topic| topic.partitions(2)))?;
    assert_eq!(scenario.group.stats().members[0].partitions, [0]);
    Ok(())
}

fn linger(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = filled(backend, settings, [1])?;
    let error = scenario.consumer.recv_timeout(2, MOMENT).err();
    assert_eq!(error, Some(RecvError::TimedOut));

    scenario.publish([2])?;
    let batch = scenario.consumer.recv_timeout(2, MINUTE)?;
    assert_eq!(batch.len(), 2);
    Ok(batch.ack()?)
}

fn tick(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = backend.declare(settings)?;
    assert!(scenario.consumer.recv_timeout(1, MINUTE)?.is_empty());
    Ok(())
}

fn priorities(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = filled(backend, settings, [1, 2, 3, 11, 12, 13])?;
    let first = scenario.consume(4)?;
    assert!(first.contains(&13), "{first:?}");
    Ok(())
}

fn delay(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = backend.declare(settings)?;
    scenario
        .local_topic()
        .publish_after(item(1), HOUR)
        .map_err(Error::from)?;
    scenario.publish([2])?;

    (backend.let_pass)(HOUR);
    assert_eq!(scenario.consume(2)?, [2, 1]);
    Ok(())
}

fn producer(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = backend.declare(settings)?;
    let producer = scenario.producer.as_mut().unwrap();
    producer.publish(item(1)).map_err(Error::from)?;

    assert_eq!(scenario.consume(1)?, [1]);
    Ok(())
}

fn ephemeral(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let scenario = backend.declare(settings)?;
    let topic = scenario.local_topic();

    drop(scenario);
    assert!(topic.find_group("g").is_err());
    Ok(())
}

fn delete(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let scenario = backend.declare(settings)?;
    scenario.group.delete()?;
    assert!(scenario.local_topic().find_group("g").is_err());
    Ok(())
}

fn offset_store(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let store = MemoryOffsetStore::new();
    let settings = settings.group(|group| group.offset_store(store.clone()));
    let mut scenario = filled(backend, settings, [1])?;
    scenario.consume(1)?;

    scenario.group.save_offsets()?;
    assert_eq!(
        store.offset(&OffsetKey::new("g", scenario.topic.name(), 0)),
        1
    );
    Ok(())
}

fn block(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let topic = filled(backend, settings, [1, 2])?.local_topic();
    let kind = topic.try_publish(item(3)).unwrap_err().kind;
    assert!(matches!(kind, PublishErrorKind::Full { .. }), "{kind:?}");
    Ok(())
}

fn drop_oldest(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    assert_eq!(filled(backend, settings, [1, 2, 3])?.consume(2)?, [2, 3]);
    Ok(())
}

fn drop_newest(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = filled(backend, settings, [1, 2, 3])?;
    assert_eq!(scenario.consume(2)?, [1, 2]);

    scenario.publish([4])?;
    assert_eq!(scenario.consume(1)?, [4]);
    Ok(())
}

fn overwrite(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    assert_eq!(filled(backend, settings, 0..=CAPACITY)?.consume(1)?, [1]);
    Ok(())
}

fn max_age(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let age = Duration::from_millis(200);
    let mut scenario = filled(backend, settings.topic(|topic| topic.max_age(age)), [1])?;
    (backend.let_pass)(2 * age);

    // With a server, the time is real, so a later record can expire too.
    for _ in 0..100 {
        scenario.publish([2])?;
        if let Ok(batch) = scenario.consumer.recv_timeout(1, age) {
            assert_eq!(batch.iter().next().unwrap().id, 2);
            return Ok(());
        }
    }
    panic!("the group has received no record");
}

fn max_disk_bytes(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let (topic, _) = backend.topic(&settings)?;

    // These records have about 9 kB each, and do not compress.
    let mut random = fastrand::Rng::with_seed(1);
    for id in 0..4 * CAPACITY {
        let padding = Vec::from_iter((0..1000).map(|_| random.u64(..)));
        topic
            .publish_confirmed(Item { id, padding })
            .map_err(Error::from)?;
    }
    assert_ne!(oldest(&*topic)?, 0);
    Ok(())
}

fn backlog(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let (topic, _) = backend.topic(&settings)?;
    for id in 0..CAPACITY {
        topic.publish_confirmed(item(id)).map_err(Error::from)?;
    }

    // Memory refuses this record and storage takes it, but it must not replace the oldest one.
    let _ = topic.publish_confirmed(item(CAPACITY));
    assert_eq!(oldest(&*topic)?, 0);
    Ok(())
}

fn unacked(backend: &Backend<'_>, settings: Settings) -> Result<()> {
    let mut scenario = filled(backend, settings, [1, 2])?;
    scenario.consume(1)?;

    // On a disk, the ack must be saved first. A topic in memory has nothing to flush.
    let _ = scenario.local_topic().flush();
    assert_eq!(oldest(&*scenario.topic)?, 2);
    Ok(())
}
