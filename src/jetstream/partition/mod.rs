//! One process's part in one partition of a group.
//!
//! Each file uses only those above it.
//!
//! | File | Job |
//! |---|---|
//! | `entry` | What the server stores: the owner, the committed offset and the checkpoint |
//! | `state` | What this process knows about the partition |
//! | `operations` | What any process can do with the entry, such as a seek |
//! | `ownership` | Claiming the partition, and starting and stopping its deliveries |
//! | `commit` | Storing the owner's progress, and releasing the partition |
//! | `reconcile` | The task that claims or commits, as the assignment requires |

mod commit;
mod entry;
mod operations;
mod ownership;
mod reconcile;
mod state;

pub(super) use entry::Entry;
pub(super) use state::{Partition, Placement, Shared};
