//! The handles of a topic, and the state that they share.
//!
//! | Subject | File |
//! |---|---|
//! | `Topic` | [`handle`] |
//! | Its methods that declare and find groups | [`declare`] |
//! | `Producer`, the only publisher of its topic | [`producer`] |
//! | `AnyTopic`, which local and remote topics implement | [`any`] |
//! | The logs and groups, and how a topic ends | [`state`] |
//! | Creating a group | [`create_group`] |
//! | Deleting a group and its stages | [`delete_group`] |
//! | The groups by name | [`group_set`] |
//! | The records that are not due yet | [`delay`] |

pub(crate) mod any;
mod create_group;
pub(crate) mod declare;
mod delay;
mod delete_group;
mod group_set;
pub(crate) mod handle;
pub(crate) mod producer;
pub(crate) mod state;

pub(crate) use handle::Topic;
pub(crate) use state::TopicState;
