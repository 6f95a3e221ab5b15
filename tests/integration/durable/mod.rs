//! Durable topics.

mod aborts;
mod admin;
mod background;
mod codecs;
mod containment;
mod corruption;
mod crashes;
mod dead_letters;
mod delayed;
mod failed_syncs;
mod failures;
mod fixture;
mod history;
mod identity;
mod large_logs;
mod lifecycle;
mod outage;
mod recovery;
mod retries;
mod settings;
mod support;
mod tools;

use support::*;
