//! Inspecting a broker: stats, diagnoses, metrics, the admin API and the handlers for tests.

mod admin;
mod diagnosis;
mod key_search;
mod metrics;
mod own_receipts;
mod seek_plans;
mod serialization;
mod test_handlers;
mod unacked;
mod waiting_records;
