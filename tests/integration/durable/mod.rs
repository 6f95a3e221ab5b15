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
mod dropping;
mod failed_syncs;
mod failures;
mod fixture;
mod history;
mod identity;
mod job_queue;
mod large_logs;
mod lifecycle;
mod long_queue;
mod operator;
mod outage;
mod pause;
mod recovery;
mod refusals;
mod repeated_publish;
mod retention;
mod retries;
mod settings;
mod support;
mod tools;
mod waiting_publish;

use support::*;
