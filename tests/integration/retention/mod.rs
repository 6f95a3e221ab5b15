//! Which records a topic or a group keeps, and reading them again.

mod dropping;
mod failed_readers;
mod lapping;
mod loss_prevention;
mod lost_records;
mod max_age;
mod offset_store;
mod overflow;
mod policies;
mod replay;
mod seek;
