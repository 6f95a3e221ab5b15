//! A publish through a `Topic` that fills a page installs the next one, after it has published its
//! own record.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use ringlog::config::RetentionPolicy;
use ringlog::{Broker, Error, GroupConfig, StartAt, Topic, TopicConfig};

use crate::support::TestResult;

/// The capacity of the topic, which is also the number of slots on each of its pages.
const PAGE: u64 = 4;

thread_local! {
    /// What the destructor of a `Payload` does. A payload that had the topic would keep it alive.
    static ON_DROP: RefCell<Option<Arc<dyn Fn()>>> = const { RefCell::new(None) };
}

#[derive(Clone, Debug)]
struct Payload(u64);

impl Drop for Payload {
    fn drop(&mut self) {
        if let Some(on_drop) = ON_DROP.with_borrow(Clone::clone) {
            on_drop();
        }
    }
}

/// Returns a topic that has surplus spare pages, and whose next record begins a page. Installing a
/// page then runs the destructors of another page.
fn topic_with_surplus_spares(broker: &Broker) -> Result<Topic<Payload>, Error> {
    let config = TopicConfig::new()
        .retention(RetentionPolicy::Recent)
        .capacity(PAGE as usize)
        .overwrite_oldest();
    let topic = broker.create_topic("topic", config)?;

    let mut consumers = Vec::new();
    for _ in 0..8 {
        consumers.push(topic.consumer(GroupConfig::latest())?);
    }

    // Each reader pins another page.
    let mut batches = Vec::new();
    for consumer in &mut consumers {
        fill_page(&topic);
        batches.push(consumer.try_recv(1).unwrap());
    }
    fill_page(&topic);
    fill_page(&topic);

    Ok(topic)
}

fn fill_page(topic: &Topic<Payload>) {
    for _ in 0..PAGE {
        topic.publish(Payload(0)).unwrap();
    }
}

/// Publishes the ids from 1 to `PAGE`, and returns their offsets. Calls `in_destructor` once, from
/// a destructor that the installation of a page runs.
fn publish_page(topic: &Topic<Payload>, in_destructor: impl Fn() + 'static) -> Vec<u64> {
    let drops = Arc::new(AtomicU64::new(0));

    // A publish displaces at most one value, so only an installation runs a second destructor.
    let counter = drops.clone();
    ON_DROP.set(Some(Arc::new(move || {
        if counter.fetch_add(1, SeqCst) == 1 {
            in_destructor();
        }
    })));

    let mut offsets = Vec::new();
    let mut ids_that_installed = Vec::new();
    for id in 1..=PAGE {
        drops.store(0, SeqCst);
        offsets.push(topic.publish(Payload(id)).unwrap().offset);

        if drops.load(SeqCst) > 1 {
            ids_that_installed.push(id);
        }
    }
    ON_DROP.set(None);

    assert_eq!(ids_that_installed, [PAGE]);
    offsets
}

/// Returns the offset and the id of each record that a new group receives.
fn replay(topic: &Topic<Payload>) -> Result<Vec<(u64, u64)>, Error> {
    let mut consumer = topic.consumer(GroupConfig::earliest())?;

    let mut records = Vec::new();
    while let Ok(batch) = consumer.try_recv(usize::MAX) {
        let received = batch.iter();
        records.extend(received.map(|record| (record.position().offset, record.value().0)));
        batch.ack().unwrap();
    }
    Ok(records)
}

#[test]
fn publish_succeeds_although_a_destructor_panics_while_it_installs_the_next_page() -> TestResult {
    let broker = Broker::new();
    let topic = topic_with_surplus_spares(&broker)?;

    let offsets = publish_page(&topic, || panic!("the destructor panics"));

    let expected = Vec::from_iter(offsets.into_iter().zip(1..));
    assert_eq!(replay(&topic)?, expected);
    Ok(())
}

#[test]
fn destructor_can_publish_while_a_publish_installs_the_next_page() -> TestResult {
    let broker = Broker::new();
    let topic = topic_with_surplus_spares(&broker)?;

    let inner = topic.clone();
    let offsets = publish_page(&topic, move || {
        inner.publish(Payload(99)).unwrap();
    });

    // The destructor's record follows that of the publish which ran it, and replaces the oldest.
    let first = offsets[0];
    assert_eq!(offsets, [first, first + 1, first + 2, first + 3]);
    assert_eq!(
        replay(&topic)?,
        [
            (first + 1, 2),
            (first + 2, 3),
            (first + 3, 4),
            (first + 4, 99)
        ]
    );
    Ok(())
}

#[test]
fn topic_retains_its_capacity_after_the_next_page_is_installed() -> TestResult {
    for capacity in [1_u64, 2, 3, 256] {
        let page = capacity.next_power_of_two();

        // Each length has its own topic, because a new group sends the next publish to the path
        // that installs nothing in advance.
        for end in (2..=5).flat_map(|pages| pages * page - 1..=pages * page + 1) {
            let broker = Broker::new();
            let config = TopicConfig::new()
                .retention(RetentionPolicy::Recent)
                .capacity(capacity as usize);
            let topic = broker.create_topic("topic", config.overwrite_oldest())?;
            let earlier = topic.group("earlier", GroupConfig::earliest())?;
            for id in 0..end {
                topic.publish(Payload(id)).unwrap();
            }

            let start = end - capacity;
            let expected = Vec::from_iter((start..end).zip(start..end));
            assert_eq!(replay(&topic)?, expected, "capacity {capacity}, end {end}");
            assert_eq!(earlier.seek(0, StartAt::Earliest)?, start);
        }
    }
    Ok(())
}
