//! The broker that most tests look at.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringlog::config::RetentionPolicy;
use ringlog::{
    Broker, DeliveryOrder, Failure, Group, GroupConfig, RetryPolicy, Topic, TopicConfig,
};
use serde::Serialize;

use crate::browser::wait_until;

/// The route of the view of [`Webhooks::deliveries`].
pub(crate) const DELIVERIES: &str = "group?topic=events&group=deliveries";

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Event {
    pub(crate) customer: String,
    pub(crate) invoice: u64,
}

impl Event {
    pub(crate) fn new(customer: &str, invoice: u64) -> Self {
        Self {
            customer: customer.into(),
            invoice,
        }
    }
}

/// Returns a group's settings for which a failed record waits for longer than any test runs.
pub(crate) fn in_key_order<T: Clone + Send + Sync + 'static>() -> GroupConfig<T> {
    let retry = RetryPolicy::fixed(5, Duration::from_secs(3600));

    GroupConfig::earliest()
        .order(DeliveryOrder::Key)
        .retry(retry)
}

/// A service that delivers events to its customers, one of which has an outage.
///
/// The customer `globex` has refused the first events, which are dead letters. Three more of its
/// events wait for the retry of the first of them. One event of `acme` has been delivered before
/// those three.
pub(crate) struct Webhooks {
    pub(crate) broker: Broker,
    pub(crate) events: Topic<Event>,
    pub(crate) deliveries: Group<Event>,
    is_repaired: Arc<AtomicBool>,
}

impl Webhooks {
    pub(crate) async fn with_dead_letters(dead_letters: u64) -> Self {
        let broker = Broker::new();
        let config = TopicConfig::<Event>::new()
            .retention(RetentionPolicy::Recent)
            .key(|event| &event.customer)
            .timestamps()
            .format_with(Event::clone);
        let events = broker.create_topic("events", config).unwrap();
        let deliveries = events.group("deliveries", in_key_order()).unwrap();

        let is_repaired = Arc::new(AtomicBool::new(false));
        let repaired = Arc::clone(&is_repaired);
        deliveries
            .subscribe("sender", move |event| {
                if event.customer != "globex" || repaired.load(Ordering::Relaxed) {
                    Ok(())
                } else if event.invoice < dead_letters {
                    Err(Failure::reject("410 Gone"))
                } else {
                    Err("connection refused".into())
                }
            })
            .unwrap();

        for invoice in 0..dead_letters {
            events.publish(Event::new("globex", invoice)).unwrap();
        }
        events.publish(Event::new("acme", 100)).unwrap();
        for invoice in 101..104 {
            events.publish(Event::new("globex", invoice)).unwrap();
        }

        let is_ready = || deliveries.retries(0, 0, 10).unwrap().len() == 3;
        wait_until("three events wait", is_ready).await;

        Self {
            broker,
            events,
            deliveries,
            is_repaired,
        }
    }

    /// Ends the outage.
    pub(crate) fn repair(&self) {
        self.is_repaired.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.deliveries.stats().paused
    }

    /// Returns the invoice of each dead letter.
    pub(crate) fn dead_invoices(&self) -> Vec<u64> {
        let dead_letters = self.deliveries.dead_letters(None, usize::MAX).unwrap();
        let events = dead_letters.iter().flat_map(|entry| entry.payload());

        events.map(|event| event.invoice).collect()
    }
}
