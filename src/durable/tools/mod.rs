//! Inspecting, copying and repairing a directory, without the payload types of its topics.

mod copy;
mod directory;
#[cfg(feature = "testing")]
mod fuzzing;
mod progress;
mod salvage;
mod salvage_delayed;
#[cfg(feature = "admin")]
mod seek;
#[cfg(feature = "admin")]
mod stopped;

pub use copy::CompactReport;
pub(crate) use copy::backup;
pub use directory::Directory;
#[cfg(feature = "testing")]
pub use fuzzing::decode_for_fuzzing;
pub use progress::Progress;
pub use salvage::{LostRecords, SalvageReport};
#[cfg(feature = "admin")]
pub(crate) use seek::{Destination, Seek};
#[cfg(feature = "admin")]
pub(crate) use stopped::{StoppedGroup, StoppedTopic};
