//! The delayed records of a durable topic.
//!
//! # Protocol
//!
//! 1. A publisher encodes its value and adds the bytes to the topic's [`Inbox`].
//! 2. The writer stores them as a row, whose key has the partition, the time and a sequence number.
//! 3. When the row is due, the writer *promotes* it: it decodes the value, and pushes it into the
//!    ring if that has room. It never waits.
//! 4. The transaction that stores the record's offset removes the row.
//!
//! If the value cannot be decoded, step 4 replaces its row with one for a later time, until it can
//! be decoded or an operator removes it. Such a row is *undecodable*. A row whose checksum does not
//! match is *damaged*: it stays where it is, and this broker passes over it.
//!
//! # Invariants
//!
//! 1. After each transaction, a record is either a row or in the stored log, and not both. Groups
//!    receive only stored records, so a crash between steps 3 and 4 has no visible effect.
//! 2. A partition promotes nothing while it has promoted rows that are still stored. A scan
//!    therefore never finds a row twice, even if a new row precedes it.
//! 3. A row is promoted only after all records that were accepted before its time are rows too. A
//!    record in the inbox is therefore not overtaken by one that has a later time.
//! 4. A checkpoint is complete only when the records that were accepted before its first round are
//!    stored. This extends invariant 1 of the [writer](super::writer) to delayed output.
//!
//! The writer keeps the first key of each partition in memory, and the rows of one round.

mod inbox;
mod partition;
mod rows;
mod writer;

pub(super) use inbox::Inbox;
pub(super) use rows::DelayedRows;
pub(super) use writer::DelayWriter;
