//! Publishing records: routing them, reusing slots, delays, and waiting for capacity.

mod blocked_publishers;
mod blocking;
mod confirmed;
mod delay;
mod free_slots;
mod message_ids;
mod next_page;
mod prepared;
mod reserved_batches;
mod routing;
mod single_producer;
mod sink;
mod taking_turns;
