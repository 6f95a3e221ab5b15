//! A group's dead letters, from a record's last attempt to its redrive.
//!
//! | Subject | File |
//! |---|---|
//! | Building the dead letter of a record that has used its last attempt | [`exhausted`] |
//! | The records that wait for a job to do that | [`exhausted_queue`] |
//! | Copying the payload, and calling the hook | [`config`] |
//! | Keeping, listing and deleting dead letters | [`queue`] |
//! | Finding all dead letters of a record | [`index`] |
//! | Returning their records to the members | [`redrive`] |

mod config;
mod exhausted;
mod exhausted_queue;
pub(crate) mod index;
pub(crate) mod queue;
mod redrive;

pub(crate) use config::{CopyPayload, CopyToRecord, DeadLetterConfig, PayloadCopy};
pub(crate) use exhausted::Payloads;
pub(super) use exhausted_queue::ExhaustedQueue;
pub(crate) use redrive::PreparedRedrive;
