//! The group that records where each event was sent, without the event's data.

use std::time::Duration;

use ringlog::{Broker, Error, GroupConfig, Topic, TopicConfig};
use serde::{Deserialize, Serialize};

use crate::webhooks::Event;

const RETENTION: Duration = Duration::from_secs(90 * 24 * 3600);

#[derive(Clone, Debug, Deserialize, Serialize)]
struct Entry {
    event: u64,
    customer: String,
    url: String,
}

/// Starts the group `audit`, which writes the topic `audit-log` until the broker closes.
pub fn start(broker: &Broker, events: &Topic<Event>) -> Result<(), Error> {
    let config = TopicConfig::<Entry>::new().durable().max_age(RETENTION);
    let log = broker.create_topic("audit-log", config)?;

    // With an output, the group commits an event only when its entry is on disk.
    let group = events.group("audit", GroupConfig::earliest())?;
    let output = group.output(&log)?;

    group.subscribe("writer", move |event| {
        output.publish(Entry {
            event: event.offset(),
            customer: event.customer.clone(),
            url: event.url.clone(),
        })?;
        Ok(())
    })?;
    Ok(())
}
