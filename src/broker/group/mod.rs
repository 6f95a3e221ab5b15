//! The public handles of a group and of its push members. Their state is in [`crate::group`].
//!
//! | Subject | File |
//! |---|---|
//! | `Group` | [`handle`] |
//! | The async forms of its methods | `asynchronous` |
//! | Its methods for the records that wait for a retry | [`retries`] |
//! | `Subscription`, and the ways to stop its member | [`subscription`] |

#[cfg(feature = "async")]
mod asynchronous;
pub(crate) mod handle;
mod retries;
pub(crate) mod subscription;

pub(crate) use handle::Group;
