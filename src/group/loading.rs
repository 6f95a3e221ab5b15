//! Reading stored records in the background, for callers that must not block.
//!
//! # Protocol
//!
//! 1. A member that misses a record starts a job, unless one is running for its partition.
//! 2. The job stores its result in the group's source, and then wakes the partition's members.
//! 3. The member's waker is in place before it looks at the source, as for any change of the
//!    window. So it either finds the result or is woken.

use std::sync::Arc;

use super::membership::{Membership, Polls};
use crate::delivery::cursor::Effects;
use crate::delivery::source::{Fetched, Source, StoredRecords};
use crate::executor::{Job, OneShot};
use crate::ring::Reader;

/// The name of the threads that read stored records.
pub(super) const READ_THREAD: &str = "ringlog-read";

/// How a member or a publisher reads a record that is only on disk.
#[derive(Clone, Copy)]
pub(crate) enum DiskAccess<'a> {
    Blocking,
    /// A job reads it, and then wakes the members of this partition.
    Background {
        membership: &'a Arc<Membership>,
        partition: u32,
        /// Where a member notes that it waits for the job. A publisher has none, because it is not
        /// woken and tries again after a short time.
        polls: Option<&'a Polls>,
    },
}

impl DiskAccess<'_> {
    /// Does what [`Source::fetch`] does.
    pub(super) fn fetch(self, source: &Source, offset: u64, reader: &mut Reader) -> Fetched {
        let Self::Background {
            membership,
            partition,
            polls,
        } = self
        else {
            return source.fetch(offset, reader);
        };
        let Some(stored) = source.on_disk() else {
            return source.fetch(offset, reader);
        };

        if let Some(fetched) = stored.fetch_loaded(offset, reader) {
            return fetched;
        }

        if stored.begin_load() {
            let job = load_job(stored, offset, membership, partition);

            // Without a thread, blocking is the only way to continue.
            if membership.runtime.spawn(READ_THREAD, job).is_err() {
                return source.fetch(offset, reader);
            }
        }

        // The job may have finished already.
        if let Some(fetched) = stored.fetch_loaded(offset, reader) {
            return fetched;
        }

        if let Some(polls) = polls {
            polls.set_awaits_load();
        }
        Fetched::Loading
    }
}

/// Returns the job that reads and decodes the records from `offset` on.
fn load_job(
    stored: &Arc<StoredRecords>,
    offset: u64,
    membership: &Arc<Membership>,
    partition: u32,
) -> impl Job + use<> {
    let to_load = stored.clone();
    let load = move || {
        to_load.load(offset);
    };

    let loading = stored.clone();
    let membership = Arc::downgrade(membership);
    let wake_members = move || {
        loading.end_load();

        if let Some(membership) = membership.upgrade() {
            let effects = Effects {
                wake: true,
                ..Effects::default()
            };
            membership.apply(partition, effects);
        }
    };

    // The members must also try again if the executor has dropped the job.
    OneShot::new(load)
        .with_payload_size(stored.payload_size())
        .disk_read()
        .on_drop(wake_members)
}
